"""Reading of user-supplied files as text or bytes, handling compression, byte-order marks and UTF-16.

All user files are opened here: texts, tables, configs and tokenizers. Only Zstandard and LZ4 need a
library, pyarrow.
"""

import bz2
import codecs
import gzip
import io
import json
import lzma
import re
import unicodedata
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, TextIO

COMPRESSION_EXTENSIONS = (".gz", ".bz2", ".xz", ".zst", ".lz4", ".zip")
"""File extensions that indicate compression rather than the type of the contents."""
_ZIP_METADATA = re.compile(r"(^|/)(__MACOSX/|\._|(\.DS_Store|Thumbs\.db|desktop\.ini)$)", re.IGNORECASE)
"""Matches the metadata entries that macOS and Windows add to zip files."""
_BLOCK_BYTES = 1 << 20
_HEAD_BYTES = 4096
_BINARY = re.compile(rb"[\0-\x08\x0e-\x1a]")
"""Matches control bytes that don't occur in text, in any code page."""
_NOT_TEXT_MESSAGE = "not UTF-8 text; save it as text or CSV, or exclude it"


class NotTextError(ValueError):
    """Raised when a file can't be read as text. The message gives problem and remedy; the caller adds the path.

    Args:
        message: The error message.
        is_legacy: Whether the file appears to be text in a legacy encoding, which the user must specify.
    """

    def __init__(self, message: str, is_legacy: bool = False) -> None:
        super().__init__(message)
        self.is_legacy = is_legacy


class _CountingFile(io.FileIO):
    """A file that reports the number of bytes of each read to a callback."""

    seen: Callable[[int], object] = staticmethod(lambda num_bytes: None)

    def readinto(self, buffer: Any, /) -> int | None:
        """Read bytes into a buffer, and report their number to the `seen` callback."""
        num_bytes = super().readinto(buffer)
        self.seen(num_bytes or 0)
        return num_bytes


class _DecompressedStream(io.RawIOBase):
    """A decompressed stream that turns each library's errors for corrupt data into `NotTextError`."""

    def __init__(self, inner: IO[bytes], stored: IO[bytes]) -> None:
        self._inner = inner
        self._stored = stored

    def readable(self) -> bool:
        """Return True: the stream supports reading."""
        return True

    def readinto(self, buffer: Any, /) -> int:
        """Read decompressed bytes into a buffer and return their number. Corrupt data raises `NotTextError`."""
        try:
            data = self._inner.read(len(buffer))
        except (OSError, EOFError, RuntimeError, lzma.LZMAError, zlib.error, zipfile.BadZipFile) as e:
            if isinstance(e, OSError) and e.errno:
                raise  # an I/O error, not corrupt data
            raise NotTextError(f"can't be decompressed ({e}); download it again, or decompress it manually") from None
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        """Close the decompressor and the underlying file."""
        if not self.closed:
            self._inner.close()
            self._stored.close()
        super().close()


def _open_decompressor(stored: "io.BufferedReader[Any]", name: str) -> IO[bytes] | None:
    """Return a decompressing stream chosen by the file's magic bytes, or None if the file is not compressed."""
    head = stored.peek(_HEAD_BYTES)
    if head.startswith(b"version https://git-lfs.github.com/spec/v1") and b"\noid sha256:" in head[:_HEAD_BYTES]:
        raise NotTextError("found a git-lfs pointer, not the file itself; download the file with `git lfs pull`")
    if head.startswith(b"\x1f\x8b"):
        return gzip.GzipFile(fileobj=stored)  # type: ignore[return-value]
    if head.startswith(b"BZh"):
        return bz2.BZ2File(stored)
    if head.startswith(b"\xfd7zXZ\0"):
        return lzma.LZMAFile(stored)
    if head.startswith(b"PK\3\4") and name.lower().endswith(".zip"):  # many other formats are zip files internally
        return _only_member(zipfile.ZipFile(stored))
    codec = {b"\x28\xb5\x2f\xfd": "zstd", b"\x04\x22\x4d\x18": "lz4"}.get(head[:4])
    if codec is None:
        return None
    from outlast.utils.libraries import require_library

    require_library("pyarrow", f"reading {name}")
    import pyarrow

    return pyarrow.CompressedInputStream(pyarrow.PythonFile(stored, "r"), codec)


def _members(archive: zipfile.ZipFile) -> list[str]:
    """Return the names of the files in a zip, without the metadata that macOS and Windows add."""
    names = [name for name in archive.namelist() if not name.endswith("/")]
    return [name for name in names if not _ZIP_METADATA.search(name)] or names


def _only_member(archive: zipfile.ZipFile) -> IO[bytes]:
    names = _members(archive)
    if len(names) != 1:
        raise NotTextError(f"found a zip of {len(names)} files, expected one file; extract it and pass the directory")
    return archive.open(names[0])


def zip_member_name(file: Path) -> str:
    """Return the name of the only file in a zip archive, or "" if it is unreadable or hasn't exactly one file."""
    try:
        with zipfile.ZipFile(file) as archive:
            names = _members(archive)
    except (OSError, zipfile.BadZipFile):
        return ""
    return names[0] if len(names) == 1 else ""


def open_bytes(file: Path, on_read: Callable[[int], object] | None = None) -> "io.BufferedReader[Any]":
    """Open a file for binary reading, decompressing it if necessary.

    Args:
        file: An uncompressed, gzip, bzip2, xz, Zstandard or LZ4 file, or a zip that contains one file.
        on_read: Called with the number of bytes of each read from disk.

    Raises:
        OSError: The file can't be opened.
        NotTextError: The file can't be decompressed, or is a git-lfs pointer.
    """
    raw = _CountingFile(file)
    if on_read is not None:
        raw.seen = on_read
    stored = io.BufferedReader(raw, _BLOCK_BYTES)
    try:
        inner = _open_decompressor(stored, file.name)
    except (zipfile.BadZipFile, RuntimeError) as e:
        stored.close()
        raise NotTextError(f"can't be decompressed ({e}); download it again, or decompress it manually") from None
    except BaseException:
        stored.close()
        raise
    return stored if inner is None else io.BufferedReader(_DecompressedStream(inner, stored), _BLOCK_BYTES)


def detect_encoding(head: bytes) -> str:
    """Detect a Unicode encoding from a text's first bytes, by its byte-order mark or the positions of zero bytes.

    Legacy code pages can't be distinguished, so they are never guessed. The result is then "utf-8", and decoding fails.
    """
    found = json.detect_encoding(head)  # its rules hold for any text that starts with an ASCII character
    if found in ("utf-8", "utf-8-sig", "utf-16", "utf-32"):
        return found
    text = codecs.getincrementaldecoder(found)("replace").decode(head)
    is_implausible = any(
        (unicodedata.category(c) in ("Cc", "Cn", "Co") and c not in "\t\n\r\f") or c == "�" for c in text
    )
    return "utf-8" if is_implausible or len(head) < 4 else found


def find_encoding(file: Path, legacy: str = "") -> str:
    """Return an encoding in which the entire file decodes without NUL characters. Reads the entire file.

    Args:
        file: See `open_bytes`.
        legacy: An encoding to try if the file is not Unicode, or "".

    Raises:
        OSError: The file can't be read.
        NotTextError: The file is not text.
    """
    with open_bytes(file) as f:
        encoding = detect_encoding(f.peek(_BLOCK_BYTES)[:_HEAD_BYTES])
        try:
            _check_decodes(f, encoding)
            return encoding
        except NotTextError as e:
            if not (legacy and e.is_legacy):
                raise
    with open_bytes(file) as f:
        _check_decodes(f, legacy)
    return legacy


def _check_decodes(data: IO[bytes], encoding: str) -> None:
    decoder = codecs.getincrementaldecoder(encoding)()
    block = data.read(_BLOCK_BYTES)
    with _explain_decode_errors(encoding):
        while block:
            following = data.read(_BLOCK_BYTES)
            if "\0" in decoder.decode(block, final=not following):
                raise NotTextError(_NOT_TEXT_MESSAGE)
            block = following


@contextmanager
def _explain_decode_errors(encoding: str) -> Iterator[None]:
    """Convert a `UnicodeDecodeError` in this context to a `NotTextError` with the offending byte and a remedy."""
    try:
        yield
    except UnicodeDecodeError as e:
        if _BINARY.search(e.object[:_HEAD_BYTES]):
            raise NotTextError(_NOT_TEXT_MESSAGE) from None
        before = e.object[max(0, e.start - 20) : e.start].decode(encoding, "ignore").split("\n")[-1]
        found = f"invalid byte 0x{e.object[e.start]:02X} after {before!r}"
        text = e.object.decode(encoding, "replace")
        if sum(c > "\x7f" and c != "�" for c in text) > text.count("�"):
            raise NotTextError(
                f"corrupt {_display_name(encoding)} text ({found}); fix the file at that position"
            ) from None
        raise NotTextError(f"not {_display_name(encoding)} text ({found}); save it as UTF-8", is_legacy=True) from None


def _display_name(encoding: str) -> str:
    return encoding.upper().removesuffix("-SIG")


@contextmanager
def open_text(
    file: Path, encoding: str = "", newline: str | None = "", on_read: Callable[[int], object] | None = None
) -> Iterator[TextIO]:
    """Open a file for reading as text, skipping a byte-order mark.

    Args:
        file: See `open_bytes`.
        encoding: The encoding, or "" to detect it from the first bytes.
        newline: As for `open`; "" leaves line endings unchanged.
        on_read: See `open_bytes`.

    Raises:
        OSError: The file can't be opened.
        NotTextError: The file can't be decompressed or decoded. This may be raised inside the `with` block.
    """
    with open_bytes(file, on_read) as data:
        encoding = encoding or detect_encoding(data.peek(_BLOCK_BYTES)[:_HEAD_BYTES])
        with _explain_decode_errors(encoding):
            yield io.TextIOWrapper(data, encoding, newline=newline)


def read_utf8(file: Path) -> bytes:
    """Return a file's text as UTF-8 without a byte-order mark. A file already in that form is returned unchanged.

    Raises:
        OSError: The file can't be read.
        NotTextError: The file is not text.
    """
    with open_text(file) as f:
        return f.read().encode()


def read_text(file: Path) -> str:
    r"""Return a file's text, with line endings normalized to `\n`.

    Raises:
        OSError: The file can't be read.
        NotTextError: The file is not text.
    """
    with open_text(file, newline=None) as f:
        return f.read()
