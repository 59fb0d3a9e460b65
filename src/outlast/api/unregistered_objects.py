"""Warnings about stateful PyTorch objects that a script uses but didn't pass to `outlast.run`.

These two leave no mark on an optimizer, so they are noticed when they are called.
"""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import ReduceLROnPlateau

from outlast.state.stateful_objects import StatefulObjects
from outlast.state.unregistered_optimizers import holds_reference
from outlast.utils.patching import replaced


@contextmanager
def warning_of_unregistered(objects: StatefulObjects, log: Callable[[str], None]) -> Iterator[None]:
    """Context manager that warns once of each unregistered `GradScaler` or `ReduceLROnPlateau` that is used."""
    seen = list[object]()

    def watched(method: Callable[..., Any], is_relevant: Callable[[Any], bool], remedy: str) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(self: Any, *args: Any, **kwargs: Any) -> Any:
            if self not in seen and is_relevant(self):
                seen.append(self)
                if not holds_reference([objects.others], self):
                    log(
                        f"warning: the script uses a {type(self).__name__} that wasn't passed to outlast.run, so a "
                        f"restart loses its state: pass {remedy} after the optimizer"
                    )
            return method(self, *args, **kwargs)

        return call

    scale = watched(GradScaler.scale, GradScaler.is_enabled, "it (with accelerate, `accelerator.scaler`)")
    step = watched(ReduceLROnPlateau.step, lambda _: True, "it")
    with replaced(GradScaler, "scale", scale), replaced(ReduceLROnPlateau, "step", step):
        yield
