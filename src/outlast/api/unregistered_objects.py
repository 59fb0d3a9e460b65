"""A warning about a `GradScaler` that a script uses but didn't pass to `outlast.run`."""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch.amp.grad_scaler import GradScaler

from outlast.state.stateful_objects import StatefulObjects
from outlast.state.unregistered_optimizers import holds_reference
from outlast.utils.patching import replaced


def warning_of_unregistered(objects: StatefulObjects, log: Callable[[str], None]) -> AbstractContextManager[Any]:
    """Return a context manager that warns once of each such scaler. It leaves no mark on an optimizer."""
    seen = list[object]()

    @functools.wraps(original := GradScaler.scale)
    def scale(self: GradScaler, *args: Any, **kwargs: Any) -> Any:
        if self not in seen and self.is_enabled():
            seen.append(self)
            if not holds_reference([objects.others], self):
                log(
                    f"warning: the script uses a {type(self).__name__} that wasn't passed to outlast.run, so it "
                    "doesn't see overflows: pass it (with accelerate, `accelerator.scaler`) after the optimizer"
                )
        return original(self, *args, **kwargs)

    return replaced(GradScaler, "scale", scale)
