"""Where a host may restore a file whose name comes from a store. Those names are untrusted."""

from importlib.machinery import all_suffixes
from pathlib import Path

from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import LOGS, is_run_file, path_of


class RestorePlaces:
    """The files that the program has opened on this host, and the directories that it has named.

    Attributes:
        written: The resolved paths of the files.
    """

    def __init__(self, journal: Journal, history: History) -> None:
        self._journal = journal
        self.written = {Path(path).resolve() for path in history.written}
        self.written |= {*Path(journal.run_dir).resolve().glob("logs/*.log")}
        named = {Path(each).resolve() for each in (journal.cwd, f"{journal.run_dir}/logs", *history.named_dirs)}
        self._directories = named | {path.parent for path in self.written}

    def contains(self, name: str) -> bool:
        """Return whether an output's path lies below one of the directories."""
        return not self._directories.isdisjoint(path_of(self._journal, name).resolve().parents)

    def allows(self, name: str) -> bool:
        """Return whether one of the program's files may be restored."""
        return is_restorable_file(name) and self.contains(name)


def is_restorable_file(name: str) -> bool:
    """Return whether an output is the program's, and is neither hidden nor importable."""
    parts = name.split("/")
    is_ordinary = all(part and not part.startswith(".") and not part.endswith("-packages") for part in parts)
    is_internal = name.startswith(f"{LOGS}/") or is_run_file(name)
    return is_ordinary and not is_internal and not name.endswith(tuple(all_suffixes()))
