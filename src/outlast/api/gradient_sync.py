"""Overrides of what a script's own gradient accumulation asks of Accelerate, FSDP2 and pipeline stages."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.distributed.fsdp import FSDPModule

from outlast.errors import UserError
from outlast.utils.patching import assigned, replaced

_DEFERRALS = ("set_requires_gradient_sync", "set_requires_all_reduce", "set_is_last_backward")


@contextmanager
def without_accumulation(log: Callable[[str], None]) -> Iterator[int]:
    """Context manager that sets `gradient_accumulation_steps` to 1 in every `Accelerator`, as the run accumulates.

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
    steps = state.num_steps
    if steps != 1:
        log(
            f"Accelerator(gradient_accumulation_steps={steps}) is set to 1 during the run: "
            "outlast.run(microbatches=…) accumulates and averages the gradient"
        )
    state.sync_gradients = True
    with assigned(state, "plugin_kwargs", {**state.plugin_kwargs, "num_steps": 1}):
        yield steps


@contextmanager
def always_reducing() -> Iterator[None]:
    """Context manager in which FSDP2 reduces the gradients of every backward pass, whatever the script sets.

    A deferred gradient would stay inside FSDP2, and count towards whichever microbatch this group computes next. It
    patches the class, because the script may call an enclosing module that it didn't pass to `outlast.run`.
    """
    with ExitStack() as stack:
        for name in _DEFERRALS:
            stack.enter_context(replaced(FSDPModule, name, lambda *_, **__: None))
        yield


@contextmanager
def checking_pipeline_scale(has_read_scale: Callable[[], bool]) -> Iterator[None]:
    """Context manager that rejects a pipeline schedule's division of gradients if the script scales its loss itself.

    It patches the class, because the script doesn't pass its stages to `outlast.run`.
    """
    from torch.distributed.pipelining import PipelineStage  # slow to import

    from outlast.parallel.torch_versions import forking_rng_in_shape_inference

    original = PipelineStage.scale_grads

    def scale_grads(stage: Any, grad_scale_factor: int) -> None:
        if grad_scale_factor != 1 and has_read_scale():
            raise UserError(
                f"the loss is multiplied by microbatch.scale, and the pipeline schedule divides its gradient by "
                f"{grad_scale_factor}: expected one of the two; pass scale_grads=False to the schedule"
            )
        original(stage, grad_scale_factor)

    with replaced(PipelineStage, "scale_grads", scale_grads), forking_rng_in_shape_inference(PipelineStage):
        yield
