"""A text file yields the same text in any supported encoding or compression, or is rejected with the reason."""

import bz2
import gzip
import io
import lzma
import tarfile
from collections.abc import Callable
from pathlib import Path

import pyarrow
import pytest

from outlast.errors import DataError
from outlast.trainer.corpus.readers.sources import Sources

TEXT = "The café opens.\r\nZwei 字\n" * 2000


def arrow(codec: str) -> Callable[[bytes], bytes]:
    """Return a function that compresses with a pyarrow codec."""

    def compress(content: bytes) -> bytes:
        out = pyarrow.BufferOutputStream()
        with pyarrow.CompressedOutputStream(out, codec) as stream:
            stream.write(content)
        return out.getvalue().to_pybytes()

    return compress


def tar(content: bytes) -> bytes:
    """Return a tar archive of one file."""
    out = io.BytesIO()
    member = tarfile.TarInfo("a.txt")
    member.size = len(content)
    with tarfile.open(fileobj=out, mode="w") as archive:
        archive.addfile(member, io.BytesIO(content))
    return out.getvalue()


def text_of(file: Path, content: bytes, encoding: str = "") -> str:
    """Write a file, and return the text that is read from it."""
    file.write_bytes(content)
    return "".join(str(piece) for piece in Sources([file], encoding=encoding).pieces() if piece)


COMPRESSORS = {
    "a.txt": bytes,
    "a.txt.gz": gzip.compress,
    "two-parts.GZ": lambda b: gzip.compress(b[:100]) + gzip.compress(b[100:]),
    "a.bz2": bz2.compress,
    "a.xz": lzma.compress,
    "a.zst": arrow("zstd"),
    "two-parts.zst": lambda b: arrow("zstd")(b[:100]) + arrow("zstd")(b[100:]),
    "a.lz4": arrow("lz4"),
}


@pytest.mark.parametrize("name", COMPRESSORS)
def test_a_file_is_decompressed_and_read_without_its_bom(tmp_path: Path, name: str):
    assert text_of(tmp_path / name, COMPRESSORS[name](TEXT.encode("utf-8-sig"))) == TEXT


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32", "gb18030"])
def test_the_given_encoding_applies_only_to_files_that_are_not_utf8(tmp_path: Path, encoding: str):
    assert text_of(tmp_path / "old", TEXT.encode(encoding), encoding) == TEXT
    assert text_of(tmp_path / "new", TEXT.encode(), encoding) == TEXT


def test_the_binary_files_of_a_directory_share_one_note(tmp_path: Path):
    for name, content in {"a.png": b"\x89PNG", "b.so": b"ELF\0", "c.txt": b"text"}.items():
        (tmp_path / name).write_bytes(content)
    sources = Sources([tmp_path])
    assert list(sources.pieces()) == ["text", None]
    assert list(sources.notes.values()) == [[tmp_path / "a.png", tmp_path / "b.so"]]


NOT_TEXT = {
    "cp1252.txt": (TEXT.encode("cp1252", "replace"), "not UTF-8 text (invalid byte 0xE9 after 'The caf'); save it"),
    "utf-16.txt": (TEXT.encode("utf-16"), "--encoding cp1252 or utf-16"),
    "no-bom.txt": ("The shop".encode("utf-16-le"), "found NUL bytes"),
    "no-bom.csv": ("text\nThe shop".encode("utf-16-le"), "found NUL bytes"),
    "no-bom.json": ('{"text": "The shop"}'.encode("utf-16-be"), "found NUL bytes"),
    "no-bom.jsonl": ('{"text": "The shop"}'.encode("utf-16-le"), "found NUL bytes"),
    "a.tar": (tar(b"The shop"), "as in an archive"),
    "a.tar.gz": (gzip.compress(tar(b"The shop")), "as in an archive"),
    "a.jsonl.zip": (b"PK\3\4", "found a zip archive; extract it"),
    "gzip.txt": (gzip.compress(b"The shop"), "give a compressed file its extension"),
    "plain.gz": (b"The shop", "can't be decompressed"),
    "cut.gz": (gzip.compress(TEXT.encode())[:-20], "can't be decompressed"),
    "cut.xz": (lzma.compress(TEXT.encode())[:-20], "can't be decompressed"),
    "cut.zst": (arrow("zstd")(TEXT.encode())[:-5], "can't be decompressed"),
    "lfs.txt": (b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n", "a git-lfs pointer"),
}


@pytest.mark.parametrize("name", NOT_TEXT)
def test_a_file_that_is_not_text_is_rejected_with_the_reason(tmp_path: Path, name: str):
    content, words = NOT_TEXT[name]
    with pytest.raises(DataError) as e:
        text_of(tmp_path / name, content)
    assert words in str(e.value) and "\n" not in str(e.value)
