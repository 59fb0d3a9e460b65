"""The lines that every start of every group logs alike, and that the launcher shows only once.

The launcher sees only a rank's output, in which the script's lines and outlast's look the same. So before a rank logs
such a notice, it announces the notice on the same pipe, in a line that the launcher neither shows nor stores.
"""

import contextlib
import logging
import os
import zlib
from typing import Literal, Self

from outlast.utils.messages.plain_text import escape_controls

NoticeCode = Literal[
    "already_finished",
    "default_seed",
    "earlier_sampling",
    "edited_since_finished",
    "fewer_gpus",
    "fewer_ranks",
    "fewer_threads",
    "finished_run_check",
    "found_loops",
    "gradient_used",
    "idle_groups",
    "ignored_setting",
    "large_sums",
    "missing_outputs",
    "mixed_hardware",
    "multiplied_batch",
    "no_benchmark",
    "no_shares",
    "no_triton",
    "not_reproducible",
    "omitted_settings",
    "other_kernels",
    "other_shares",
    "plain_loop",
    "random_seed",
    "sampled_data",
    "saved_values",
    "short_run",
    "split_limit",
    "survive_applied",
    "tracking_problem",
    "trainer_devices",
    "unseen_gpu",
    "untested_version",
    "unused_seed",
    "unverified_resume",
    "whole_shares",
]
SEE_STATE = "; see `outlast docs state`"
"""The end of each line about tracked values."""
SEE_UNCHANGED_LOOP = "; see `outlast docs any-script`"
"""The same for an unchanged loop."""
_ONLY_IN_LOG: tuple[NoticeCode, ...] = ("saved_values",)
"""The notices that describe a healthy run in detail. The launcher writes them only to the log file."""
_ANNOUNCEMENT = "\0outlast-notice:"
_HIDDEN = "hidden "


class StartupNotice(str):
    """A line to log, with a code that identifies it whatever its wording. Log the object itself, not a copy."""

    code: NoticeCode

    def __new__(cls, code: NoticeCode, text: str) -> Self:
        """Return the text as a notice."""
        notice = super().__new__(cls, text)
        notice.code = code
        return notice

    def __reduce__(self) -> tuple[type[Self], tuple[NoticeCode, str]]:  # a script's log handler may copy its records
        return type(self), (self.code, str(self))


class NoticeAnnouncer(logging.Filter):
    """Announces each `StartupNotice` that a rank logs.

    Args:
        fd: The pipe to the launcher. `sys.stdout` isn't used, because a script may copy that to a log of its own.
    """

    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd

    def filter(self, record: logging.LogRecord) -> bool:
        """Announce the record if it is a notice, and let every record pass."""
        if isinstance(record.msg, StartupNotice):
            prefix = _HIDDEN if record.msg.code in _ONLY_IN_LOG else ""
            with contextlib.suppress(OSError):
                os.write(self._fd, f"{_ANNOUNCEMENT}{prefix}{_checksum(escape_controls(record.msg))}\n".encode())
        return True


class NoticeDeduplicator:
    """Tells the launcher which notices it needn't show. All ranks on one console share an instance."""

    def __init__(self) -> None:
        self._announced: set[str] = set()
        self._shown: set[str] = set()

    def take_announcements(self, lines: list[str]) -> list[str]:
        """Record the announcements in a rank's output, and return the output without them."""
        remaining: list[str] = []
        for line in lines:
            text, marker, checksum = line.partition(_ANNOUNCEMENT)  # the script may have left a line unfinished
            if marker:
                self._announced.add(checksum)
            if text or not marker:
                remaining.append(text)
        return remaining

    def is_omitted(self, line: str) -> bool:
        """Return whether a line is a notice for the log file only, or one that was passed to this method before."""
        checksum = _checksum(line)
        if line in self._shown or f"{_HIDDEN}{checksum}" in self._announced:
            return True
        if checksum in self._announced:
            self._shown.add(line)
        return False


def _checksum(line: str) -> str:
    return f"{zlib.crc32(line.encode(errors='backslashreplace')):08x}"
