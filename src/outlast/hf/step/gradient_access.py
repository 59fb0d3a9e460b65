"""Detection of code in a trainer that could use a microbatch's gradients, which must then stay in `p.grad`."""

from collections.abc import Callable
from typing import Any

from outlast.frameworks.folding import is_defined_in
from outlast.frameworks.mixins import original_class
from outlast.hf.step import fused_backward

_PASSIVE_STEPS = ("transformers.trainer", "trl.trainer")
"""Their `training_step` leaves gradients alone. TRL's only time the inherited one or offload its activations."""


def find_obstacle(trainer: Any, backward: Callable[..., None]) -> str:
    """Return a clause that says what runs after a microbatch's backward pass has begun, or an empty string.

    Args:
        trainer: The trainer that was passed to `survive`.
        backward: Its accelerator's `backward`, before the integration replaces it.
    """
    if name := fused_backward.optimizer_name(trainer.args):
        return f"optim={name!r} runs during backward"
    for owner in (trainer, *original_class(trainer).__mro__):
        if "training_step" in vars(owner) and not is_defined_in(vars(owner)["training_step"], *_PASSIVE_STEPS):
            return f"{getattr(owner, '__name__', 'trainer')}.training_step is overridden"
    if not is_defined_in(backward, "accelerate"):
        return "accelerator.backward is overridden"
    for callback in trainer.callback_handler.callbacks if trainer.args.gradient_accumulation_steps > 1 else ():
        if not is_defined_in(getattr(callback, "on_substep_end", None), "transformers.trainer_callback"):
            return f"{type(callback).__name__}.on_substep_end is overridden"
    return ""
