"""Removes secrets from the copies of a program's text files that go to the store. The program's own stay as they are.

A copy has the size of its file, so that the offsets in a log hold for both.
"""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from shutil import copyfileobj

from outlast.utils.messages import credentials

MAX_TEXT_BYTES = 1 << 20
"""A larger file is stored as it is, unless it is a log. Of that, only so many bytes are searched."""


def redact_start(data: bytes) -> bytes:
    """Return the beginning of a file with its secrets masked, if it is text."""
    start = data[:MAX_TEXT_BYTES]
    if b"\0" in start:  # a binary format may have checksums
        return data
    masked = credentials.mask(start.decode(errors="surrogateescape"))
    return masked.encode(errors="surrogateescape") + data[MAX_TEXT_BYTES:]


def is_redacted(path: Path) -> bool:
    """Return whether a downloaded file has a mask in place of a secret."""
    with path.open("rb") as file:
        return credentials.HIDDEN.encode() in file.read(MAX_TEXT_BYTES)


@contextmanager
def without_secrets(path: Path, is_log: bool = False) -> Iterator[Path]:
    """Context manager that yields a redacted copy of a file, or the file itself if it has no secret."""
    if path.stat().st_size > MAX_TEXT_BYTES and not is_log:
        yield path
        return
    with path.open("rb") as file:
        start = file.read(MAX_TEXT_BYTES)
    redacted = redact_start(start)
    if redacted == start:
        yield path
        return
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory, "redacted")
        with path.open("rb") as file, copy.open("wb") as target:
            target.write(redacted)
            file.seek(len(redacted))
            copyfileobj(file, target)
        yield copy
