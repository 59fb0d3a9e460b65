"""The files of a checkpoint that an arrival couldn't restore. The run goes on unless the program uses one of them."""

from collections.abc import Iterable

from outlast.errors import DataError
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import Namer, exclude_option
from outlast.utils.files.own_writes import own_writes

BARRED = (
    "which a new host doesn't get, because it is hidden, is a Python module, or is neither in the working directory "
    "nor in one that the script creates before training: copy it from the store"
)
OTHER_VERSION = (
    "whose version from the checkpoint is gone, as when native code or another program has replaced it: return to "
    "before it was written with --checkpoint.load_step"
)


class UnrestoredFiles:
    """Observes whether a program reads such a file, or looks for it, before it has written that anew.

    Args:
        journal: This host's journal.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._problems = dict[str, str]()
        """Each file's name -> why it isn't restored, and the remedy."""
        self._read = set[str]()
        self._looked_for = set[str]()

    def __bool__(self) -> bool:
        return bool(self._problems)

    def add(self, names: Iterable[str], problem: str) -> None:
        """Take note of some files."""
        self._problems |= dict.fromkeys(names, problem)

    def on_read(self, path: str) -> None:
        """Note that the program is about to open a file for reading."""
        if name := self._name_of(path):
            self._read.add(name)

    def on_absent(self, path: str) -> None:
        """Note that it has found nothing at a path."""
        if name := self._name_of(path):
            self._looked_for.add(name)

    def on_replacement(self, path: str) -> None:
        """Note that it is about to write a file anew. Copying or saving one may begin with a look at the target."""
        name = self._name_of(path)
        if name and name not in self._read:
            del self._problems[name]
            self._looked_for.discard(name)

    def check(self) -> None:
        """Raise `DataError` if the program has used one of the files. It could catch an error from its own call."""
        if used := self._read | self._looked_for:
            name = min(used)
            raise DataError(
                f"the script has used {name}, {self._problems[name]}, or continue with what this host has with "
                f"{exclude_option(used)}"
            )

    def _name_of(self, path: str) -> str:
        """Return a path's name if it is one of the files, or else ""."""
        if not self._problems:
            return ""
        with own_writes():  # resolving the path must not count as a look
            name = Namer(self._journal).name_of(path)
        return name if name in self._problems else ""
