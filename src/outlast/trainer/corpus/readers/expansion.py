"""Rejection of small compressed sources that expand to gigabytes."""

import contextlib
from pathlib import Path

from outlast.errors import DataError
from outlast.utils.files.text_io import NotTextError, open_bytes

MAX_RATIO = 256
"""Maximum compression ratio of data that expands beyond `MAX_UNCHECKED_BYTES`. Text compresses 3 to 20 times."""
MAX_UNCHECKED_BYTES = 512 << 20
"""Data that expands to no more than this may have any compression ratio."""


def check_ratio(file: Path, stored_bytes: int, expanded_bytes: int) -> None:
    """Raise `DataError` if data is both large and far more compressed than text can be."""
    if expanded_bytes > max(MAX_UNCHECKED_BYTES, MAX_RATIO * stored_bytes):
        raise DataError(
            f"source {file}: {stored_bytes:,} compressed bytes expand to at least {expanded_bytes:,}, expected at most "
            f"{MAX_RATIO} times as many; omit the file, or store it uncompressed if its contents are intended"
        )


def check_expansion(file: Path) -> None:
    """Apply `check_ratio` to the start of a compressed file. Ordinary text is accepted after a few megabytes."""
    reads: list[int] = []
    expanded_bytes = 0
    # Other errors are reported when the file is read.
    with contextlib.suppress(OSError, NotTextError), open_bytes(file, reads.append) as data:
        if data.seekable():  # It isn't compressed.
            return
        while sum(reads) <= 2 * MAX_UNCHECKED_BYTES // MAX_RATIO and (block := data.read(1 << 20)):
            expanded_bytes += len(block)
            check_ratio(file, sum(reads), expanded_bytes)
