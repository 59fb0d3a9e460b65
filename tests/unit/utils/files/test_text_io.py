"""A user's file yields the same text in any encoding or compression, or is rejected with the reason."""

import bz2
import gzip
import lzma
from collections.abc import Callable
from pathlib import Path

import pyarrow
import pytest
from zip_archives import zipped

from outlast.trainer.config import load_config
from outlast.utils.files.text_io import NotTextError, find_encoding, open_text, read_text, read_utf8

TEXT = "The café opens.\r\nZwei 字\n" * 2000


def arrow(codec: str) -> Callable[[bytes], bytes]:
    """Return a function that compresses with a pyarrow codec."""

    def compress(content: bytes) -> bytes:
        out = pyarrow.BufferOutputStream()
        with pyarrow.CompressedOutputStream(out, codec) as stream:
            stream.write(content)
        return out.getvalue().to_pybytes()

    return compress


COMPRESSORS = {
    "gz": gzip.compress,
    "gz in two parts": lambda b: gzip.compress(b[:100]) + gzip.compress(b[100:]),
    "bz2": bz2.compress,
    "xz": lzma.compress,
    "zst": arrow("zstd"),
    "lz4": arrow("lz4"),
    "a.zip": lambda b: zipped(b, "folder/a.txt"),
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_every_unicode_encoding_is_read_without_its_bom(tmp_path: Path, encoding: str):
    (tmp_path / "a").write_bytes(TEXT.encode(encoding))
    assert find_encoding(tmp_path / "a")
    with open_text(tmp_path / "a") as f:
        assert f.read() == TEXT
    assert read_text(tmp_path / "a") == TEXT.replace("\r\n", "\n")
    assert read_utf8(tmp_path / "a") == TEXT.encode()


@pytest.mark.parametrize("compression", COMPRESSORS)
def test_compressed_files_are_decompressed(tmp_path: Path, compression: str):
    (tmp_path / compression).write_bytes(COMPRESSORS[compression](TEXT.encode("utf-8-sig")))
    assert read_utf8(tmp_path / compression) == TEXT.encode()


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (TEXT.encode("cp1252", "replace"), "not UTF-8 text (invalid byte 0xE9 after 'The caf'); save it as UTF-8"),
        ("Café, ça".encode() + b"\xeb", "corrupt UTF-8 text (invalid byte 0xEB after 'Café, ça'); fix the file"),
        (b"\0\1\2\3" * 99, "not UTF-8 text; save it as text"),
        (gzip.compress(TEXT.encode())[:-20], "can't be decompressed"),
        (lzma.compress(TEXT.encode())[:-20], "can't be decompressed"),
        (arrow("zstd")(TEXT.encode())[:-5], "can't be decompressed"),
        (zipped(b"a", "a", "b"), "a zip of 2 files, expected one file; extract it"),
        (
            b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n",
            "a git-lfs pointer, not the file",
        ),
        (b"PK\3\4 and no more", "can't be decompressed"),
    ],
)
def test_non_text_files_are_rejected_with_the_reason(tmp_path: Path, content: bytes, words: str):
    (tmp_path / "a.zip").write_bytes(content)
    with pytest.raises(NotTextError) as e:
        find_encoding(tmp_path / "a.zip")
    assert words in str(e.value)


def test_legacy_encoding_is_used_only_as_a_fallback(tmp_path: Path):
    (tmp_path / "old").write_bytes("café".encode("cp1252"))
    (tmp_path / "new").write_bytes("café".encode())
    assert find_encoding(tmp_path / "old", "cp1252") == "cp1252"
    assert find_encoding(tmp_path / "new", "cp1252") == "utf-8"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_saved_on_windows_is_read(tmp_path: Path, encoding: str):
    (tmp_path / "a.toml").write_bytes("[training]\r\nsteps = 7\r\n".encode(encoding))
    assert load_config(tmp_path / "a.toml").training.steps == 7
