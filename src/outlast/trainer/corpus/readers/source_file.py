"""Opening of a source file, whose extensions name its format and its compression."""

import bz2
import gzip
import io
import lzma
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, TextIO

from outlast.utils.libraries import require_library

JSONL_EXTENSIONS = {".jsonl", ".ndjson"}
CSV_EXTENSIONS = {".csv", ".tsv"}
ARROW_EXTENSIONS = {".parquet", ".arrow"}
ROW_EXTENSIONS = {*JSONL_EXTENSIONS, *ARROW_EXTENSIONS, *CSV_EXTENSIONS, ".json"}
"""Extensions of files that contain rows."""
MAX_ROW_CHARS = 1 << 27
"""Maximum length of a JSON row or a CSV value. A longer text belongs in a text file, which is read in pieces."""
BLOCK_CHARS = 1 << 20
"""Number of characters that are read at a time."""

_STDLIB_CODECS = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_ARROW_CODECS = {".zst": "zstd", ".lz4": "lz4"}


class NotTextError(ValueError):
    """A file can't be read as text. The caller adds the path to the message.

    Attributes:
        summary: The problem and its remedy without the detail, so that one line can describe many files.
    """

    def __init__(self, problem: str, remedy: str, detail: str = "") -> None:
        self.summary = f"{problem}; {remedy}"
        super().__init__(f"{problem} ({detail}); {remedy}" if detail else self.summary)


def format_extension(file: Path) -> str:
    """Return a file's extension without that of its compression: ".jsonl" for "part-0.JSONL.gz"."""
    # A zip can't be read, but "rows.jsonl.zip" must be rejected as a table, not skipped as a binary file.
    if file.suffix.lower() in (*_STDLIB_CODECS, *_ARROW_CODECS, ".zip"):
        return Path(file.stem).suffix.lower()
    return file.suffix.lower()


class SourceFile:
    """A source file, which can be opened as decompressed bytes or as text.

    Attributes:
        path: The file's path.
        encoding: The encoding of its text. The default is UTF-8, with or without a byte-order mark.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.encoding = "utf-8-sig"
        self._stored: IO[bytes] | None = None

    def position(self) -> int:
        """Return how many of the bytes on disk have been read, or 0 if the file isn't open."""
        return 0 if self._stored is None or self._stored.closed else self._stored.tell()

    @contextmanager
    def open_bytes(self) -> Iterator[IO[bytes]]:
        """Open the file's decompressed bytes.

        Raises:
            OSError: The file can't be read.
            NotTextError: The file can't be decompressed, or stands for other files.
        """
        with self.path.open("rb") as stored:
            self._stored = stored
            if stored.peek().startswith(b"version https://git-lfs.github.com/spec/v1\noid sha256:"):
                raise NotTextError("found a git-lfs pointer, not the file itself", "download it with `git lfs pull`")
            try:
                yield self._decompress(stored)
            except (OSError, EOFError, lzma.LZMAError, zlib.error) as e:
                if isinstance(e, OSError) and e.errno:
                    raise  # The disk failed, not the decompression.
                raise NotTextError(
                    "can't be decompressed", "check its extension, or download it again", str(e)
                ) from None

    @contextmanager
    def open_text(self) -> Iterator[TextIO]:
        """Open the file's text, with its line endings unchanged. See `open_bytes` for the errors."""
        with self.open_bytes() as data, io.TextIOWrapper(data, self.encoding, newline="") as text:
            try:
                yield text
            except UnicodeError as e:
                raise self._not_text_error(_describe_decode_error(e)) from None

    def check_text(self, other_encoding: str = "") -> None:
        """Read the entire file, and raise `NotTextError` unless it is text.

        Args:
            other_encoding: The user's encoding for files that aren't UTF-8, or "". It is kept if this file needs it.
        """
        try:
            with self.open_text() as text:
                while block := text.read(BLOCK_CHARS):
                    self.check_no_nul(block)
        except NotTextError:
            if not other_encoding:
                raise
            self.encoding = other_encoding
            self.check_text()

    def check_no_nul(self, text: str) -> None:
        """Raise `NotTextError` if text has a NUL. An archive or UTF-16 has many, but may still be valid UTF-8."""
        if "\0" in text:
            raise self._not_text_error("found NUL bytes, as in an archive or in UTF-16")

    def _decompress(self, stored: IO[bytes]) -> Any:
        extension = self.path.suffix.lower()
        if extension == ".zip":
            raise NotTextError("found a zip archive", "extract it, and pass its files")
        if extension in _STDLIB_CODECS:
            return _STDLIB_CODECS[extension](stored)
        if extension in _ARROW_CODECS:
            require_library("pyarrow", f"reading {self.path}")
            import pyarrow

            return pyarrow.CompressedInputStream(stored, _ARROW_CODECS[extension])
        return stored

    def _not_text_error(self, found: str) -> NotTextError:
        return NotTextError(
            f"not {self.encoding.upper().removesuffix('-SIG')} text",
            "save it as UTF-8, specify its encoding, as in --encoding cp1252 or utf-16, or give a compressed file its "
            "extension",
            found,
        )


def _describe_decode_error(error: UnicodeError) -> str:
    if not isinstance(error, UnicodeDecodeError):
        return str(error)
    before = error.object[max(0, error.start - 20) : error.start].decode(error.encoding, "ignore").split("\n")[-1]
    found = f"invalid byte 0x{error.object[error.start]:02X}"
    return f"{found} after {before!r}" if before else found
