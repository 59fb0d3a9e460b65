"""Accelerate in a custom loop: the run accumulates the gradient, so the `Accelerator` must not."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def without_accumulation(log: Callable[[str], None]) -> Iterator[int]:
    """Context manager that sets `gradient_accumulation_steps` to 1 in every `Accelerator`.

    Otherwise `accelerator.backward` divides a gradient that the run averages anyway, and `accelerator.accumulate` makes
    optimizers and schedulers skip their step depending on how many microbatches this process has computed.

    It gives the original number of steps.

    Args:
        log: Receives one line if an `Accelerator` was accumulating.
    """
    module = sys.modules.get("accelerate.state")
    if module is None or not module.GradientState._shared_state:
        yield 1
        return
    state = module.GradientState()  # shared by all accelerators, optimizers and schedulers of the process
    settings, steps = state.plugin_kwargs, state.num_steps
    if steps != 1:
        log(
            f"Accelerator(gradient_accumulation_steps={steps}) is set to 1 during the run: "
            "outlast.run(microbatches=…) accumulates and averages the gradient"
        )
    state.plugin_kwargs, state.sync_gradients = {**settings, "num_steps": 1}, True
    try:
        yield steps
    finally:
        state.plugin_kwargs = settings
