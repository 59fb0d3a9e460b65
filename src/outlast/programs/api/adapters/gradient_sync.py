"""Overrides of what a script's own gradient accumulation asks of FSDP2 and pipeline stages."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.distributed.fsdp import FSDPModule

from outlast.errors import UserError
from outlast.utils.patching import replaced

_DEFERRALS = ("set_requires_gradient_sync", "set_requires_all_reduce", "set_is_last_backward")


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


def is_called_by_fsdp() -> bool:
    """Return whether the code whose use of a `p.grad` a `ShareWatcher` is noting is FSDP2, which adds to it."""
    user = sys._getframe(3)  # above the watcher's `note`, and its `read` or `write`
    return user.f_globals.get("__name__", "").startswith("torch.distributed.fsdp.")


@contextmanager
def checking_pipeline_scale(has_read_scale: Callable[[], bool]) -> Iterator[None]:
    """Context manager that rejects a pipeline schedule's division of gradients if the script scales its loss itself.

    It patches the class, because the script doesn't pass its stages to `outlast.run`.
    """
    from torch.distributed.pipelining import PipelineStage  # slow to import

    from outlast.core.parallel.torch_versions import forking_rng_in_shape_inference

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
