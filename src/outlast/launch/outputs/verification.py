"""Comparison of the outputs in a store with the sizes and hashes in its index.

An upload and its entry in the index aren't one atomic write, and several hosts may upload under one name. So a file
can have several valid versions. One that has no hash, as in a store of 0.6.0, counts as neither missing nor damaged.
"""

from collections.abc import Collection
from pathlib import Path

from outlast.core.events.rollback_log import Rollback
from outlast.errors import DataError
from outlast.launch.outputs.index import OutputIndex, hash_output
from outlast.launch.outputs.log_transfer import hash_of
from outlast.launch.outputs.names import APPENDED, exclude_option
from outlast.launch.outputs.records import OutputVersion
from outlast.utils.messages.formatting import join_some

OVERLAP_S = 60.0
"""If two hosts list an upload under one name within this time, either one may have reached the store last."""


def damaged_error(names: Collection[str]) -> DataError:
    """Return the rejection of a host that needs some outputs which the store has lost or changed."""
    return DataError(
        f"the store's copy of {join_some(sorted(names))} is damaged or gone: repeat the step that wrote it with an "
        f"earlier --checkpoint.load_step, or continue without it with {exclude_option(names)}"
    )


class OutputVerifier:
    """Finds the outputs that a store has lost or changed since they were uploaded.

    Args:
        store: The run's store.
        index: Its index, as it was before any file was downloaded.
        rollbacks: The run's rollbacks.
        objects: The names below `STORE/outputs`. They show which of the uploaded files have since become logs.
    """

    def __init__(
        self, store: str, index: OutputIndex, rollbacks: Collection[Rollback], objects: Collection[str] = ()
    ) -> None:
        self._store = store
        self._index = index
        self._rollbacks = rollbacks
        self._objects = objects

    def has_hash(self, name: str) -> bool:
        """Return whether the index says that the store has an output, and what its hash is."""
        return bool(self._uploads(name) or self._logs(name))

    def absent(self, stored: Collection[str]) -> list[str]:
        """Return the outputs that should be among the stored ones, but aren't."""
        names = {*self._index.uploads, *self._index.logs}
        return sorted(name for name in names if name not in stored and self.has_hash(name))

    def is_damaged(self, name: str, file: Path) -> bool:
        """Return whether a downloaded output is none of its valid versions. The driver's errors propagate."""
        if self._is_valid(name, file):
            return False
        current = OutputVerifier(self._store, OutputIndex.read(self._store), self._rollbacks, self._objects)
        return not current._is_valid(name, file)  # a running host may have replaced the file meanwhile

    def _is_valid(self, name: str, file: Path) -> bool:
        if not self.has_hash(name):
            return True
        num_bytes = file.stat().st_size
        # A late host may have added lines to a log.
        if any(log.num_bytes <= num_bytes and hash_of(file, log.num_bytes) == log.hash for log in self._logs(name)):
            return True
        if not (uploads := self._uploads(name)):
            return False
        replacements = (each for each in self._index.replacements.get(name, ()) if each.time_s > uploads[-1].time_s)
        hashes = {each.hash for each in (*uploads, *replacements) if each.num_bytes == num_bytes}
        return "" in hashes or (bool(hashes) and hash_output(file) in hashes)

    def _uploads(self, name: str) -> list[OutputVersion]:
        """Return the last upload of a file, preceded by the earlier ones that the store may have instead."""
        last = self._index.stored(name)
        if not (last and last.hash) or APPENDED + name in self._objects:
            return []
        if self._index.is_deleted(name) or last.discarded_by(self._rollbacks):
            return []
        valid = (each for each in self._index.uploads[name] if each.hash and not each.discarded_by(self._rollbacks))
        # The steps count too, because the hosts' clocks may be wrong.
        return [each for each in valid if each.step >= last.step or each.time_s > last.time_s - OVERLAP_S]

    def _logs(self, name: str) -> list[OutputVersion]:
        return [log for log in self._index.logs.get(name, ()) if log.time_s > self._index.deletion_time(name)]
