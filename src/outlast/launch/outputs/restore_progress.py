"""The lines with which a new host reports the download of a run's earlier outputs."""

import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from outlast.utils.messages.formatting import format_duration, pluralize
from outlast.utils.messages.log import logger

REPORT_INTERVAL_S = 10.0


class RestoreProgress:
    """Announces a download of files with these sizes, and measures its progress in the directory that receives them.

    Attributes:
        moved_bytes: The size of the complete files that have left that directory. The caller adds to it.
    """

    def __init__(self, sizes: Collection[int], staging: Path) -> None:
        self._num_files = len(sizes)
        self._total_bytes = sum(sizes)
        self._staging = staging
        self._started_at = self._reported_at = time.monotonic()
        self.moved_bytes = 0

    def announce(self) -> None:
        """Log how much is about to be downloaded."""
        what = f"{pluralize(self._num_files, 'file')} ({_format_size(self._total_bytes)})"
        logger.info(f"downloading {what} that the script wrote earlier; --checkpoint.max_restore_gb limits that")

    def report(self) -> None:
        """Log how much has arrived, unless that was logged recently."""
        if (now := time.monotonic()) < self._reported_at + REPORT_INTERVAL_S:
            return
        with suppress(FileNotFoundError):  # a file has just been moved, so the next call reports
            arrived = self.moved_bytes + sum(file.stat().st_size for file in self._staging.iterdir())
            self._reported_at = now
            logger.info(
                f"downloading the script's earlier files: {_format_size(min(arrived, self._total_bytes))} of "
                f"{_format_size(self._total_bytes)} after {format_duration(now - self._started_at)}"
            )


def _format_size(num_bytes: int) -> str:
    scale, unit = (1e9, "GB") if num_bytes >= 1e9 else (1e6, "MB") if num_bytes >= 1e6 else (1e3, "kB")
    return f"{num_bytes / scale:,.1f} {unit}"
