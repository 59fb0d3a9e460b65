"""Where a host may restore a file whose name comes from a store. Those names are untrusted."""

import tempfile
from collections.abc import Collection
from importlib.machinery import all_suffixes
from pathlib import Path

from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import LOGS, OUTSIDE, is_excluded, is_run_file, parent_of, path_of, temporary_root
from outlast.utils.files.download_caches import home_cache


class RestorePlaces:
    """The files that the program has opened on this host, and the directories that it has named.

    Args:
        journal: This host's journal.
        history: Its contents.
        listed: The names that are known to be the program's, even if a file in the run directory could have them.

    Attributes:
        written: The resolved paths of the files.
    """

    def __init__(self, journal: Journal, history: History, listed: Collection[str] = ()) -> None:
        self._journal = journal
        self._listed = listed
        self.written = {Path(path).resolve() for path in history.written}
        self.written |= {*Path(journal.run_dir).resolve().glob("logs/*.log")}
        named = {Path(each).resolve() for each in (journal.cwd, f"{journal.run_dir}/logs", *history.named_dirs)}
        self._directories = named | {path.parent for path in self.written}
        # If the working directory is in `~/.cache`, the libraries' directories there count as named too.
        cache = Path(home_cache()).resolve()
        is_working_there = Path(journal.cwd).resolve().is_relative_to(cache)
        self._own_caches = {each for each in named if cache in each.parents and not is_working_there}

    def contains(self, name: str) -> bool:
        """Return whether an output's path lies below one of the directories, or in a temporary one of the script."""
        path = path_of(self._journal, name).resolve()
        if is_excluded(self._journal, name):
            return False
        if parent_of(temporary_root(str(path)) or "") == str(Path(tempfile.gettempdir()).resolve()):
            return True
        return not self._directories.isdisjoint(path.parents)

    def allows(self, name: str) -> bool:
        """Return whether one of the program's files may be restored."""
        return is_restorable_file(self._visible_part(name), self._listed) and self.contains(name)

    def _visible_part(self, name: str) -> str:
        """Return a name without `~/.cache`, if the program has named a directory there that contains it."""
        if not self._own_caches:
            return name
        path = path_of(self._journal, name).resolve()
        if self._own_caches.isdisjoint(path.parents):
            return name
        return f"{OUTSIDE}/{path.relative_to(Path(home_cache()).resolve())}"


def is_restorable_file(name: str, listed: Collection[str] = ()) -> bool:
    """Return whether an output is the program's, and is neither hidden nor importable."""
    parts = name.split("/")
    is_ordinary = all(part and not part.startswith(".") and not part.endswith("-packages") for part in parts)
    is_internal = name.startswith(f"{LOGS}/") or (is_run_file(name) and name not in listed)
    return is_ordinary and not is_internal and not name.endswith(tuple(all_suffixes()))
