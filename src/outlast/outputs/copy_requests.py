"""The file through which a rank has its launcher copy the outputs before a checkpoint is uploaded.

The rank creates the file. The launcher deletes it once the store has the outputs, or lists them as missing.
"""

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from outlast.outputs.journal import Journal
from outlast.utils.files.atomic_fs import unique_suffix

POLL_S = 0.05
"""The interval at which each side looks at the file."""
ANSWER_S = 2.0
"""The time that the launcher gets, beyond that for the uploads, to list the remaining files."""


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


def request_copy(journal: Journal, timeout_s: float, is_urgent: bool) -> bool:
    """Make a request, and return whether the launcher has answered it in time."""
    file = _file_of(journal)
    deadline = time.monotonic() + timeout_s + ANSWER_S
    with suppress(OSError):
        file.write_text(json.dumps(CopyRequest(unique_suffix(), timeout_s, is_urgent)))
        while file.exists() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return not file.exists()
    return False


def pending_request(journal: Journal) -> CopyRequest | None:
    """Return the request that hasn't been answered, if any."""
    with suppress(OSError, ValueError, TypeError):  # it may be empty for a moment
        return CopyRequest(*json.loads(_file_of(journal).read_bytes()))
    return None


def answer(journal: Journal, request: CopyRequest) -> None:
    """Tell the rank that its request is fulfilled, unless a later one has replaced it."""
    if pending_request(journal) == request:
        _file_of(journal).unlink(missing_ok=True)


def _file_of(journal: Journal) -> Path:
    return journal.file.with_suffix(".requested")
