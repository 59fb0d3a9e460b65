"""JSON parsing with limits on size and nesting. Imports no torch."""

import itertools
import json
import sys
from pathlib import Path
from typing import Any

MAX_BYTES = 64 << 20
"""Default size limit of a document."""
MAX_DEPTH = 100
"""Default limit on the nesting of arrays and objects."""
MAX_VALUES = 5_000_000
"""Limit on the values in a document that may come from a compressed file. Each can take 80 bytes of memory."""
MAX_TEXT_CHARS = 1 << 27
"""Default limit on the length of a user's file, such as a tokenizer, after decompression."""

_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{},'))
_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # +1 and -1 as signed bytes


class LimitError(ValueError):
    """A document is too large, is nested too deeply, or has a number that is too long."""


def loads(
    data: str | bytes | bytearray,
    *,
    max_bytes: int = MAX_BYTES,
    max_depth: int = MAX_DEPTH,
    max_values: int | None = None,
) -> Any:
    """Parse a JSON document like `json.loads`, within limits.

    Args:
        data: The document.
        max_bytes: The largest accepted `len(data)`.
        max_depth: The deepest accepted nesting of arrays and objects. `[]` has depth 1.
        max_values: The largest accepted `count_values`, or None for any.

    Raises:
        ValueError: The document is invalid, or exceeds a limit (`LimitError`).
    """
    if len(data) > max_bytes:
        raise _too_large(max_bytes)
    text = data if isinstance(data, str) else data.decode(json.detect_encoding(data), "surrogatepass")
    if max_values is not None and len(text) > max_values:
        check_values(count_values(text), max_values)
    check_depth(text, max_depth)
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        raise
    except (ValueError, RecursionError) as e:
        raise interpreter_limit(e) from None


def load(file: Path, *, max_bytes: int = MAX_BYTES, max_depth: int = MAX_DEPTH) -> Any:
    """Parse a JSON file. See `loads` for the arguments.

    Raises:
        OSError: The file can't be read.
        ValueError: The document is invalid, or exceeds a limit (`LimitError`).
    """
    return loads(read_bytes(file, max_bytes), max_bytes=max_bytes, max_depth=max_depth)


def read_bytes(file: Path, max_bytes: int = MAX_BYTES) -> bytes:
    """Return a file's contents. Raise `LimitError` instead of reading more than `max_bytes`."""
    with file.open("rb") as f:
        if file.stat().st_size > max_bytes:
            raise _too_large(max_bytes)
        blocks = []
        size = 0
        while block := f.read(1 << 20):  # a device or a pipe reports no size
            blocks.append(block)
            if (size := size + len(block)) > max_bytes:
                raise _too_large(max_bytes)
    return b"".join(blocks)


def read_user_text(file: Path, max_chars: int = MAX_TEXT_CHARS, newline: str | None = "") -> str:
    """Return the text of a user's file, which may be compressed or in any Unicode encoding. See `open_text`.

    Raises:
        OSError: The file can't be read.
        ValueError: The file is not text (`NotTextError`), or has more than `max_chars` characters (`LimitError`).
    """
    from outlast.utils.files.text_io import open_text  # most ranks read no such file

    blocks = []
    size = 0
    with open_text(file, newline=newline) as f:
        while block := f.read(1 << 20):
            blocks.append(block)
            if (size := size + len(block)) > max_chars:
                raise LimitError(f"found more than the limit of {max_chars:,} characters")
    return "".join(blocks)


def load_user_file(file: Path) -> Any:
    """Parse a user's JSON file. See `read_user_text` and `loads` for the errors."""
    return loads(read_user_text(file), max_bytes=MAX_TEXT_CHARS, max_values=MAX_VALUES)


def check_depth(text: str, max_depth: int = MAX_DEPTH) -> None:
    """Raise `LimitError` if JSON text nests arrays and objects more than `max_depth` deep. Takes linear time."""
    if text.count("[") + text.count("{") <= max_depth:
        return
    changes = memoryview(_structure(text).translate(_DEPTH_CHANGES, b",")).cast("b")
    if (depth := max(itertools.accumulate(changes), default=0)) > max_depth:
        raise LimitError(f"found {depth:,} levels of nesting, expected at most {max_depth}")


def count_values(text: str) -> int:
    """Return the number of values in JSON text, which may be incomplete. An empty array or object counts as two."""
    return 1 + len(_structure(text).translate(None, b"]}"))


def check_values(count: int, max_values: int) -> None:
    """Raise `LimitError` if a result of `count_values` exceeds `max_values`."""
    if count > max_values:
        raise LimitError(f"found more than the limit of {max_values:,} values")


def _structure(text: str) -> bytes:
    """Return the brackets and commas of JSON text that are outside its strings."""
    unescaped = text.encode(errors="replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(None, _NOT_STRUCTURE).replace(b'""', b"")
    return b"".join(marks.split(b'"')[::2])


def interpreter_limit(error: ValueError | RecursionError) -> LimitError:
    """Return the `LimitError` for a parser's error that comes from Python's limits on recursion and integers."""
    if isinstance(error, RecursionError):
        return LimitError("found values that are nested too deeply")
    return LimitError(f"found a number of more than {sys.get_int_max_str_digits():,} digits")


def _too_large(max_bytes: int) -> LimitError:
    return LimitError(f"found more than the limit of {max_bytes:,} bytes")
