"""The files through which a rank has its launcher copy the outputs, and tells it which of them are complete.

The rank creates a file for each request. The launcher deletes it once it has done what was asked.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

from outlast.launch.outputs.journal import Journal
from outlast.utils.files.atomic_fs import unique_suffix

POLL_S = 0.05
"""The interval at which each side looks at the file."""
ANSWER_S = 2.0
"""The time that the launcher gets, beyond that for the uploads, to list the remaining files."""

Purpose = Literal["checkpoint", "handover", "model"]
"""What a copy is for.

A "checkpoint" is uploaded once the store has the outputs, or lists them as missing. A "handover" to the next leader
needs all of them. A "model" has just been saved, and nobody waits for its upload.
"""


class CopyRequest(NamedTuple):
    """A request for a copy.

    Attributes:
        id: Tells it from other requests.
        timeout_s: The time after which the launcher leaves the remaining files to a later copy.
        is_urgent: Whether the checkpoint is the last of the launch, which doesn't wait for large logs.
    """

    id: str
    timeout_s: float
    is_urgent: bool


def request_copy(journal: Journal, purpose: Purpose, timeout_s: float = 0.0, is_urgent: bool = False) -> bool:
    """Make a request, and return whether the launcher has answered it in time."""
    file = _file_of(journal, purpose)
    deadline = time.monotonic() + timeout_s + (ANSWER_S if purpose == "checkpoint" else 0.0)
    with suppress(OSError):
        file.write_text(json.dumps(CopyRequest(unique_suffix(), timeout_s, is_urgent)))
        while file.exists() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return not file.exists()
    return False


def pending_request(journal: Journal, purpose: Purpose) -> CopyRequest | None:
    """Return the request that hasn't been answered, if any."""
    with suppress(OSError, ValueError, TypeError):  # it may be empty for a moment
        return CopyRequest(*json.loads(_file_of(journal, purpose).read_bytes()))
    return None


def answer(journal: Journal, purpose: Purpose, request: CopyRequest) -> None:
    """Tell the rank that its request is fulfilled, unless a later one has replaced it."""
    if pending_request(journal, purpose) == request:
        _file_of(journal, purpose).unlink(missing_ok=True)


def mark_step_end(journal: Journal) -> None:
    """Tell the launcher that the leader is between two steps, so that the files written until now are complete."""
    file = _file_of(journal, "step")
    with suppress(OSError):
        if not file.exists():
            file.touch()
        now_ns = time.time_ns()
        os.utime(file, ns=(now_ns, now_ns))


def last_step_end_ns(journal: Journal) -> int:
    """Return the Unix time of this host's last call of `mark_step_end`, or 0."""
    with suppress(OSError):
        return _file_of(journal, "step").stat().st_mtime_ns
    return 0


def _file_of(journal: Journal, subject: str) -> Path:
    return journal.file.with_suffix(f".{subject}.requested")
