"""Of several processes that create one file, exactly one succeeds, and all read its data."""

import errno
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from outlast.launch.multinode.shared_files import DirectoryFiles
from outlast.utils.files.exclusive_creation import create_exclusive, create_with_directory


@pytest.mark.parametrize("is_first", [True, False])
def test_a_link_that_is_reported_to_exist_counts_only_for_its_creator(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_first: bool
) -> None:
    link = os.link

    def retransmit(source: Path, target: Path) -> None:
        if is_first:
            link(source, target)
        else:
            target.write_bytes(b"theirs")
        link(source, target)

    monkeypatch.setattr(os, "link", retransmit)
    assert create_exclusive(tmp_path / "claim", b"mine") == is_first
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"mine" if is_first else b"theirs"]


def test_launchers_do_not_hold_an_election_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: Path) -> None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(os, "link", link)
    with pytest.raises(OSError, match="not supported"):
        DirectoryFiles(tmp_path).create("lighthouse-1", "mine")
    assert not [*(tmp_path / "machines").iterdir()]


def test_only_its_owner_can_read_the_token(tmp_path: Path) -> None:
    assert DirectoryFiles(tmp_path).open() == DirectoryFiles(tmp_path).open()
    assert stat.S_IMODE((tmp_path / "machines" / "token").stat().st_mode) == 0o600


def test_concurrent_creators_of_a_directory_read_the_same_file(tmp_path: Path) -> None:
    file = tmp_path / "start" / "values.json"
    start = threading.Barrier(4, timeout=60)

    def propose(text: str) -> str:
        start.wait()
        create_with_directory(file, text)
        return file.read_text()

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(propose, "abcd"))) == 1
    assert sorted(tmp_path.rglob("*")) == [file.parent, file]
