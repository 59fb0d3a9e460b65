"""Finding optimizers that train the model but weren't passed to `outlast.run`, so that their state would be lost."""

from collections.abc import Iterable, Sequence
from weakref import WeakSet

from torch.optim import Optimizer

from outlast.errors import UserError
from outlast.programs.state.stateful_objects import StatefulObjects

_DEPTH = 4
"""How many levels of attributes and containers are searched for an optimizer inside a stateful object."""


class UnregisteredOptimizerCheck:
    """Detects optimizers that update the model but weren't passed to `outlast.run`, so a resume loses their state."""

    def __init__(self, objects: StatefulObjects) -> None:
        self._objects = objects
        self._known = WeakSet[Optimizer](objects.optimizers)
        self._suspects = WeakSet[Optimizer]()

    def check(self, stepped: Iterable[Optimizer]) -> None:
        """Check that the optimizers that have just stepped were passed to `outlast.run`.

        One that has no state, or is used for only a single step, is allowed.

        Raises:
            UserError: An unregistered optimizer has carried state over from an earlier step.
        """
        for optimizer in {o for o in stepped if o not in self._known and any(o.state.values())}:
            trained = {id(p) for p in self._objects.parameters().values()}
            updates = any(id(p) in trained for group in optimizer.param_groups for p in group["params"])
            if not updates or holds_reference([self._objects.model, *self._objects.others], optimizer, ignored=stepped):
                self._known.add(optimizer)
            elif optimizer in self._suspects:
                raise UserError(
                    f"{type(optimizer).__name__} updates the model but was not passed to outlast.run, so a resume "
                    "would lose its state: create every optimizer before the run and pass it to outlast.run, even if "
                    "it is used only later"
                )
            else:
                self._suspects.add(optimizer)


def holds_reference(objects: Sequence[object], wanted: object, ignored: object = None) -> bool:
    """Return whether one of the objects has `wanted` among its attributes and containers, not counting `ignored`."""
    seen = {id(ignored)}
    for _ in range(_DEPTH):
        found: list[object] = []
        for each in objects:
            if id(each) not in seen:
                seen.add(id(each))
                if isinstance(each, list | tuple):
                    found += each
                else:
                    found += (each if isinstance(each, dict) else getattr(each, "__dict__", {})).values()
        if any(each is wanted for each in found):
            return True
        objects = found
    return False
