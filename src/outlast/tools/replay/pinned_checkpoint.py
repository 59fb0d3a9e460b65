"""A checkpoint that stays readable when a live run prunes it."""

import os
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.core.run_dir import checkpoint_files, incomplete


class PinnedCheckpoint:
    """Holds a checkpoint's files open for as long as it exists.

    Raises:
        OSError: A file can't be read.
        ValueError: The metadata is damaged.
    """

    def __init__(self, run_dir: Path, step: int) -> None:
        self.step = step
        directory = checkpoint_files.checkpoint_path(run_dir, step)
        self._descriptors: dict[str, int] = {}
        for file in filter(Path.is_file, directory.iterdir()):
            self._descriptors[file.name] = descriptor = os.open(file, os.O_RDONLY)
            weakref.finalize(self, os.close, descriptor)
        self.metadata: dict[str, Any] = checkpoint_files.read_metadata_in(directory)

    @classmethod
    def newest_before(cls, run_dir: Path, step: int) -> "PinnedCheckpoint | None":
        """Return the newest intact checkpoint of an earlier step that wasn't rolled back, if there is one."""
        for earlier in (each for each in checkpoint_files.checkpoint_steps(run_dir) if each < step):
            is_incomplete = (checkpoint_files.read_metadata(run_dir, earlier) or {}).get(incomplete.LOST)
            if checkpoint_files.is_valid(run_dir, earlier) and not is_incomplete:
                with suppress(OSError, ValueError):  # it has just been pruned
                    return cls(run_dir, earlier)
        return None

    def link_into(self, run_dir: Path) -> list[int]:
        """Make the checkpoint appear in another run directory, for processes that inherit the returned descriptors."""
        directory = checkpoint_files.checkpoint_path(run_dir, self.step)
        directory.mkdir(parents=True)
        for name, descriptor in self._descriptors.items():
            (directory / name).symlink_to(f"/proc/self/fd/{descriptor}")
        return [*self._descriptors.values()]
