"""Pauses a script's learning rate schedulers in the extra steps that semi-synchronous groups take for absent peers."""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from outlast.programs.state.fingerprint.initial_state import leaves
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.utils.patching import replaced


class ScheduleHold:
    """Keeps schedulers at the run's progress when a group takes more inner steps than the run has.

    `step()` of a PyTorch scheduler does nothing in an extra step. A custom scheduler, which is any other object with a
    `step` method, an optimizer among its attributes and no tensors in its state, is reset after the step.
    """

    def __init__(self, objects: StatefulObjects) -> None:
        self._objects = objects

    @contextmanager
    def holding(self, step_rates: Sequence[float] = ()) -> Iterator[None]:
        """Context manager for an extra step, which leaves the schedulers and learning rates as they were.

        Args:
            step_rates: The learning rates to use in the step, as from `rates`. Default: the current ones.
        """
        objects = self._objects
        rates = self.rates()
        custom = [(o, copy.deepcopy(o.state_dict())) for o in objects.others if self._is_custom_scheduler(o)]
        self._set_rates(step_rates)
        with _steps_ignored(objects.schedulers()):
            yield
        for scheduler, state in custom:
            scheduler.load_state_dict(state)
        self._set_rates(rates)

    def _is_custom_scheduler(self, o: Any) -> bool:
        if isinstance(o, LRScheduler | Optimizer | nn.Module) or not callable(getattr(o, "step", None)):
            return False
        has_optimizer = any(isinstance(value, Optimizer) for value in getattr(o, "__dict__", {}).values())
        return has_optimizer and not any(isinstance(value, Tensor) for _, value in leaves(o.state_dict(), ""))

    def _groups(self) -> list[dict[str, Any]]:
        groups = (group for optimizer in self._objects.optimizers for group in optimizer.param_groups)
        return [group for group in groups if group.get("lr") is not None]

    def rates(self) -> list[float]:
        """Return the current learning rate of each parameter group."""
        return [float(group["lr"]) for group in self._groups()]

    def _set_rates(self, rates: Sequence[float]) -> None:
        for group, rate in zip(self._groups(), rates, strict=False):
            if isinstance(group["lr"], Tensor):
                group["lr"].fill_(rate)
            elif group["lr"] != rate:
                group["lr"] = rate


@contextmanager
def _steps_ignored(schedulers: Sequence[LRScheduler]) -> Iterator[None]:
    """Context manager in which `step()` of these schedulers does nothing.

    It patches their classes, because an attribute of the instance would become part of its `state_dict`.
    """

    def ignoring(step: Callable[..., Any]) -> Callable[..., Any]:
        return lambda self, *args, **kwargs: None if any(self is s for s in schedulers) else step(self, *args, **kwargs)

    with ExitStack() as stack:
        for owner in {next(c for c in type(s).__mro__ if "step" in vars(c)) for s in schedulers}:
            stack.enter_context(replaced(owner, "step", ignoring(owner.step)))
        yield
