"""On-disk format of a tokenized corpus: `tokens.bin`, `manifest.json` and optionally `tokenizer.json`.

`tokens.bin` is a plain little-endian array. It is hashed in blocks, so that corruption can be located and a very large
store needn't be read completely at every start. A store is written to a hidden sibling directory and then renamed, so
it appears atomically.
"""

import dataclasses
import errno
import json
import os
from dataclasses import MISSING, dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO, get_origin, get_type_hints

import numpy as np
import xxhash

from outlast.errors import DataError, StorageError, UserError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import move, remove

VERSION = 1
TOKENS = "tokens.bin"
MANIFEST = "manifest.json"
TOKENIZER = "tokenizer.json"
MARKED_DTYPE = "int32"
"""The dtype of a fine-tuning corpus, whose token ids carry loss and end-of-document flags."""

BLOCK_BYTES = 64 << 20
CHECKED_BLOCKS = 64
"""Maximum number of blocks verified on open. This covers a store of up to 4 GiB completely. In a larger store, the
verified blocks are evenly spaced and include the first and last; the rest is checked only by size."""

_READ_BYTES = 4 << 20
_DISK_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO}


@dataclass(frozen=True)
class Manifest:
    """Metadata of a tokenized corpus on disk; the fields are the keys of its `manifest.json`."""

    format_version: int
    sources: list[str]
    """Source descriptions. They aren't hashed, because paths differ between hosts."""
    tokenizer: str
    tokenizer_sha256: str
    vocab_size: int
    end_of_text: int
    """The EOS id that follows each document, or -1 if the vocabulary has none."""
    dtype: str
    """Little-endian dtype of tokens.bin: uint16 or uint32, or int32 for marked ids (see `outlast.trainer.marks`)."""
    num_tokens: int
    num_documents: int
    num_bytes: int
    """Size of the documents in UTF-8 bytes."""
    num_skipped: int
    """Number of files skipped because they aren't text."""
    block_bytes: int
    blocks: list[str]
    """xxh3_128 of each block of tokens.bin."""
    hash: str
    """xxh3_128 of the fields that determine the token ids and their meaning."""
    start_of_text: list[int] = field(default_factory=list)
    """The BOS ids that precede each document. Stores without this key were prepared without any."""
    stops: list[int] = field(default_factory=list)
    """Token ids that stop generation, `end_of_text` first. Older stores lack this key."""
    chat_date: str = ""
    """The date that the chat template saw as today; "" if the store has no chats or doesn't record it."""

    def content_hash(self) -> str:
        """Hash the manifest fields that determine the token ids. In an intact manifest, the result equals `hash`."""
        parts = [self.format_version, self.tokenizer_sha256, self.vocab_size, self.end_of_text]
        parts += [self.dtype, self.num_tokens, self.block_bytes, self.blocks]
        if self.start_of_text:
            parts += [self.start_of_text]
        return xxhash.xxh3_128_hexdigest(json.dumps(parts).encode())


def dtype_for(vocab_size: int) -> str:
    """Return the narrowest dtype that holds all token ids."""
    return "uint16" if vocab_size <= 1 << 16 else "uint32"


def _little_endian(dtype: str) -> np.dtype[Any]:
    return np.dtype(dtype).newbyteorder("<")


# --- Writing ---------------------------------------------------------------------------------------


class TokenWriter:
    """Writes `tokens.bin` and hashes it block by block.

    Args:
        directory: The output directory.
        dtype: The dtype of the file.
        block_bytes: Size of each hashed block.
    """

    def __init__(self, directory: Path, dtype: str, block_bytes: int = BLOCK_BYTES) -> None:
        self.dtype = _little_endian(dtype)
        self.num_tokens = 0
        self.block_bytes = block_bytes
        self._file = (directory / TOKENS).open("wb")
        self._blocks: list[str] = []
        self._block = xxhash.xxh3_128()
        self._block_bytes_left = block_bytes

    def __enter__(self) -> "TokenWriter":
        return self

    def __exit__(self, kind: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None:
        self._file.close()

    def write(self, ids: np.ndarray) -> None:
        """Append a one-dimensional array of ids, which must fit the file's dtype."""
        data = memoryview(ids.astype(self.dtype).tobytes())
        self._file.write(data)
        self.num_tokens += len(ids)
        while len(data):
            part, data = data[: self._block_bytes_left], data[self._block_bytes_left :]
            self._block.update(part)
            self._block_bytes_left -= len(part)
            if not self._block_bytes_left:
                self._end_block()

    def finish(self) -> list[str]:
        """Flush the file to disk and return the hash of each block."""
        if self._block_bytes_left < self.block_bytes:
            self._end_block()
        self._file.flush()
        os.fsync(self._file.fileno())
        return self._blocks

    def _end_block(self) -> None:
        self._blocks.append(self._block.hexdigest())
        self._block.reset()
        self._block_bytes_left = self.block_bytes


def write_manifest(directory: Path, manifest: Manifest) -> None:
    """Write a corpus's `manifest.json` into a directory, and flush it to disk."""
    with (directory / MANIFEST).open("w", encoding="utf-8") as f:
        json.dump(dataclasses.asdict(manifest), f, indent=1)
        f.write("\n")
        f.flush()
        os.fsync(f.fileno())


def install(staging: Path, destination: Path) -> bool:
    """Rename a finished staging directory to its destination. Return False if the destination is occupied."""
    try:
        move(staging, destination, MANIFEST)  # Replaces only an empty directory.
    except OSError as e:
        if e.errno in (errno.ENOTEMPTY, errno.EEXIST):
            return False
        raise
    return True


def inode(path: Path) -> int | None:
    """Return the inode number of a path, or None if it doesn't exist."""
    try:
        return path.stat().st_ino
    except (FileNotFoundError, NotADirectoryError):
        return None
    except OSError as e:
        raise write_error(path, e) from None


def discard(path: Path, expected_inode: int | None) -> None:
    """Atomically delete a corpus directory, unless another process has replaced it (its inode number differs).

    Raises:
        DataError: The store can't be removed.
    """
    try:
        if inode(path) == expected_inode:
            remove(path, MANIFEST)
    except FileNotFoundError:
        pass  # Another process removed it first.
    except OSError as e:
        raise write_error(path, e) from None


def write_error(path: Path, e: OSError) -> UserError:
    """Convert an `OSError` from writing a corpus into a user-facing error."""
    if e.errno in _DISK_ERRORS:
        return StorageError(
            f"corpus can't be written to {path}: {e.strerror}; free up disk space or choose another disk"
        )
    return DataError(
        f"corpus can't be written to {path}: {e.strerror}; choose another directory (--out, or OUTLAST_CACHE for "
        "the default corpus)"
    )


# --- Reading ---------------------------------------------------------------------------------------


def read_manifest(path: Path) -> Manifest:
    """Read and validate the `manifest.json` of a corpus directory.

    Raises:
        DataError: The store is missing, empty or altered, or has an unsupported format version.
    """
    file = path / MANIFEST
    if not path.is_dir():
        if path.exists():  # Probably the raw text.
            raise DataError(
                f"corpus {path}: found a file, expected a prepared corpus; if it contains text, run "
                f"`outlast prepare --out corpus {path}` and use the result"
            )
        raise DataError(f"corpus {path}: no such directory; create it with `outlast prepare --out {path} SOURCES`")
    try:
        raw = bounded_json.load(file)
    except FileNotFoundError:
        if (path / TOKENS).exists():
            raise DataError(f"corpus {path}: it has no {MANIFEST}; {_rebuild_hint(path)}") from None
        raise DataError(  # Probably the raw text, so don't advise removing it.
            f"corpus {path}: not a prepared corpus (no {MANIFEST}); if it contains text, run "
            f"`outlast prepare --out corpus {path}` and use the result"
        ) from None
    except OSError as e:
        raise DataError(
            f"corpus {path}: {MANIFEST} can't be read: {e.strerror}; check the file's permissions"
        ) from None
    except ValueError as e:
        reason = " ".join(str(e).split())
        raise DataError(f"corpus {path}: {MANIFEST} isn't valid JSON ({reason}); {_rebuild_hint(path)}") from None
    manifest = _parse_manifest(path, raw)
    if manifest.hash != manifest.content_hash():
        raise DataError(
            f"corpus {path}: {MANIFEST} was altered: its hash doesn't match its content; {_rebuild_hint(path)}"
        )
    if not manifest.num_tokens:
        raise DataError(f"corpus {path}: it is empty (0 tokens); {_rebuild_hint(path)}")
    return manifest


def is_legacy_store(path: Path) -> bool:
    """Return whether a corpus was prepared by an older outlast, whose manifests lack the `start_of_text` key."""
    return "start_of_text" not in bounded_json.load(path / MANIFEST)


def open_tokens(path: Path, manifest: Manifest, max_blocks: int = CHECKED_BLOCKS) -> np.ndarray:
    """Memory-map `tokens.bin` after verifying its size and up to `max_blocks` block hashes against the manifest.

    Returns:
        The read-only token ids, `[num_tokens]`.

    Raises:
        DataError: The file is missing, truncated or altered.
    """
    file = path / TOKENS
    expected = manifest.num_tokens * np.dtype(manifest.dtype).itemsize
    try:
        found = file.stat().st_size
        if found != expected:
            raise DataError(
                f"corpus {path}: {TOKENS} has {found:,} bytes, expected {expected:,}; {_rebuild_hint(path)}"
            )
        with file.open("rb") as f:
            for index in _blocks_to_check(len(manifest.blocks), max_blocks):
                first = index * manifest.block_bytes
                end = min(first + manifest.block_bytes, expected)
                f.seek(first)
                if _hash_bytes(f, end - first) != manifest.blocks[index]:
                    raise DataError(
                        f"corpus {path}: {TOKENS} was altered: bytes {first:,} to {end - 1:,} don't match the hash in "
                        f"{MANIFEST}; {_rebuild_hint(path)}"
                    )
        # The check above uses read() so that a failing disk raises an error; through a mapping it would be SIGBUS.
        return np.memmap(file, _little_endian(manifest.dtype), "r", shape=(manifest.num_tokens,))
    except OSError as e:
        raise DataError(f"corpus {path}: {TOKENS} can't be read: {e.strerror}; {_rebuild_hint(path)}") from None


def _parse_manifest(path: Path, raw: Any) -> Manifest:
    version = raw.get("format_version") if isinstance(raw, dict) else None
    if version is not None and version != VERSION:
        raise DataError(
            f"corpus {path}: format version {version!r:.20}, but this outlast reads version {VERSION}; update outlast "
            f"or {_rebuild_hint(path)}"
        )
    fields = dataclasses.fields(Manifest)
    needed = [f.name for f in fields if f.default is f.default_factory is MISSING]
    missing = [name for name in needed if not isinstance(raw, dict) or name not in raw]
    if missing:
        raise DataError(f"corpus {path}: {MANIFEST} lacks {', '.join(missing)}; {_rebuild_hint(path)}")
    kinds = {name: get_origin(kind) or kind for name, kind in get_type_hints(Manifest).items()}
    wrong = [name for name, kind in kinds.items() if name in raw and not isinstance(raw[name], kind)]
    if wrong:
        raise DataError(
            f"corpus {path}: {MANIFEST} has values of the wrong type for {', '.join(wrong)}; {_rebuild_hint(path)}"
        )
    return Manifest(**{f.name: raw[f.name] for f in fields if f.name in raw})


def _rebuild_hint(path: Path) -> str:
    return f"remove {path} and prepare it again with `outlast prepare --out {path} SOURCES`"


def _blocks_to_check(count: int, limit: int) -> list[int]:
    """Return up to `limit` evenly spaced indices of `range(count)`, including the first and last."""
    if count <= limit:
        return list(range(count))
    return sorted({i * (count - 1) // (limit - 1) for i in range(limit)})


def _hash_bytes(f: BinaryIO, num_bytes: int) -> str:
    digest = xxhash.xxh3_128()
    while num_bytes and (data := f.read(min(num_bytes, _READ_BYTES))):
        digest.update(data)
        num_bytes -= len(data)
    return digest.hexdigest()
