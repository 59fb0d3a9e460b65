"""Tells whether the values in some Python modules have changed, and undoes that."""

from collections.abc import Mapping
from types import ModuleType

from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.snapshot import COMPLETE, Snapshot


class ModuleValues:
    """A copy of the variables of some modules, and of everything that they lead to.

    Args:
        modules: The modules by name.
    """

    def __init__(self, modules: Mapping[str, ModuleType]) -> None:
        self._snapshot = Snapshot({name: vars(module) for name, module in modules.items()}, Scope(), COMPLETE)
        self._snapshot.compare_completely()

    def has_only_new_variables(self) -> bool:
        """Return whether nothing has changed since, except that the modules may have further variables."""
        self._snapshot.compare_completely()
        return all(change.is_new_variable for change in self._snapshot.changes())

    def restore(self) -> None:
        """Undo the changes since. A large tensor or array keeps its new contents, because it wasn't copied."""
        for change in self._snapshot.changes():
            change.undo()
