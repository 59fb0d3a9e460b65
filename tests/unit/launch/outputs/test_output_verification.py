"""A download succeeds exactly if the store has the outputs as they were uploaded, whatever happened to the hosts."""

import json
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from cases import by_check

from outlast.cli import main
from outlast.core.events.rollback_log import Rollback
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import StorageError
from outlast.launch.outputs import log_transfer
from outlast.launch.outputs.index import INDEX, OutputIndex
from outlast.launch.outputs.log_transfer import copy_logs
from outlast.launch.outputs.records import Delete, Step
from outlast.launch.outputs.restore import FileRestorer, restore_logs
from outlast.launch.outputs.transfer import FileUploader
from outlast.launch.outputs.verification import OutputVerifier
from outlast.launch.store.outputs import OutputCopier
from outlast.tools.runs import remove
from tests.unit.launch.outputs.test_outputs import Host

FILES = ("model.pt", "out/config.json", "out/deep/weights")
DAMAGE: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "changed": lambda path: path.write_bytes(b"#" + path.read_bytes()[1:]),
}


class Killed(Exception):
    pass


@pytest.fixture(autouse=True)
def without_periodic_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their threads would outlive the test."""
    monkeypatch.setattr("outlast.launch.outputs.upkeep._maintain", lambda _: None)
    for name in ("_answer_requests", "_copy_periodically"):
        monkeypatch.setattr(OutputCopier, name, lambda copier: None)


def copy(host: Host, is_finished: bool = False) -> None:
    copy_logs(host.journal, is_last=True)
    FileUploader(host.journal, print).copy(host.remote, is_last=True, is_finished=is_finished)


def finish(host: Host) -> None:
    assert OutputCopier(host.journal, print).finish(True, True, bool)[0]


def download(store: Path) -> tuple[int, dict[str, str]]:
    """Return the exit code of a download, and its files."""
    result = next(path for number in count() if not (path := store.with_name(f"result-{number}")).exists())
    code = main(["download", str(store), str(result)])
    return code, {str(path.relative_to(result)): path.read_text() for path in result.rglob("*") if path.is_file()}


def restore(host: Host) -> FileRestorer:
    restorer = FileRestorer(host.journal, OutputIndex.read(host.journal.store), 10**6, bool)
    restorer.restore()
    restore_logs(host.journal)
    return restorer


@contextmanager
def killed_after(num_requests: int) -> Iterator[None]:
    """Context manager in which a host makes only some requests to the store."""
    requests, attempt = count(), RemoteFS._attempt

    def attempt_or_die(remote: RemoteFS, operation: Any) -> Any:
        if next(requests) >= num_requests:
            raise Killed
        return attempt(remote, operation)

    with pytest.MonkeyPatch.context() as patch, suppress(Killed):
        patch.setattr(RemoteFS, "_attempt", attempt_or_die)
        yield


def change_files(host: Host, draw: random.Random, mtimes_s: Iterator[int]) -> None:
    for name in draw.choices([*FILES, "train.log"], k=draw.randint(1, 4)):
        path = host.cwd / name
        if name == "train.log":
            host.write(name, f"{draw.random()}\n", "log")
        elif path.exists() and draw.random() < 0.3:
            path.unlink()
            host.journal.note(Delete(str(path)))
        else:
            host.write(name, str(draw.random())[: draw.choice([8, 8, 12])])
            os.utime(path, (next(mtimes_s),) * 2)  # the disk's clock is coarse


@pytest.mark.parametrize("seed", range(by_check(8, release=40, full=500)))
def test_a_generated_run_downloads_until_its_store_is_damaged(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setattr(log_transfer, "MIN_CHUNK_BYTES", 8)
    draw, store, mtimes_s = random.Random(seed), tmp_path / "store", count(1)
    for number in range(draw.randint(0, 3)):
        host = Host(tmp_path / str(number), store)
        assert not restore(host).damaged
        change_files(host, draw, mtimes_s)
        copy(host)
        change_files(host, draw, mtimes_s)
        with killed_after(draw.randint(0, 30)):
            copy(host)
    host = Host(tmp_path / "last", store)
    assert not restore(host).damaged
    change_files(host, draw, mtimes_s)
    host.write("final", f"seed {seed}")
    finish(host)
    code, files = download(store)
    local = {name: path.read_text() for name in (*FILES, "train.log", "final") if (path := host.cwd / name).exists()}
    assert code == 0 and files.items() >= local.items()

    index = OutputIndex.read(str(store))
    # Only the size is known of a file whose host was killed before it had listed the upload.
    name = draw.choice([name for name in local if not index.replacements.get(name) and name in index.uploads])
    name = draw.choice([name, name, "train.log" if "train.log" in local else name])
    DAMAGE[draw.choice([*DAMAGE])](store / "outputs" / name)
    capfd.readouterr()
    code, found = download(store)
    assert code == 1 and name in capfd.readouterr().err
    assert {each: found[each] for each in found.keys() - {f"{name}.damaged"}} == {
        each: files[each] for each in files.keys() - {name}
    }


@pytest.mark.parametrize("text", ["new", "longer"])
def test_an_upload_that_its_killed_host_has_not_listed_is_no_damage(tmp_path: Path, text: str) -> None:
    first, second = (Host(tmp_path / name, tmp_path / "store") for name in "ab")
    first.write("model", "old")
    copy(first)
    os.utime(first.write("model", text), (1, 1))

    def put_and_die(files: Any, on_done: Any) -> None:
        RemoteFS.put_files(first.remote, files)
        raise Killed

    first.remote.put_files = put_and_die  # pyright: ignore[reportAttributeAccessIssue]
    with pytest.raises(Killed):
        copy(first)
    assert not restore(second).damaged
    finish(second)
    assert download(tmp_path / "store") == (0, {"model": text})
    first.remote.write("model", b"another size")
    assert download(tmp_path / "store") == (1, {"model.damaged": "another size"})


def test_a_file_whose_size_and_time_survive_a_change_during_its_upload_is_sent_again(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    os.utime(path := host.write("model", "old"), (1, 1))
    changed_ns = path.stat().st_ctime_ns

    def put_and_change(files: Any, on_done: Any) -> None:
        RemoteFS.put_files(host.remote, files)
        while path.stat().st_ctime_ns == changed_ns:
            path.write_text("new")
            os.utime(path, (1, 1))
        on_done(*files)

    host.remote.put_files = put_and_change  # pyright: ignore[reportAttributeAccessIssue]
    with pytest.raises(OSError, match="has changed"):
        copy(host)
    finish(host)
    assert download(tmp_path / "store") == (0, {"model": "new"})


def test_the_files_of_a_directory_that_was_created_again_are_not_missing(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    path = host.write("best/epoch-1", "x")
    copy(host)
    path.unlink()
    host.journal.note(Delete(str(path.parent)))
    host.write("best/epoch-2", "y")
    copy(host)
    finish(host)
    assert download(tmp_path / "store") == (0, {"best/epoch-2": "y"})


def test_a_file_may_become_a_log(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    for kind in ("file", "log"):
        host.write("losses.csv", f"{kind}\n", kind)
        copy(host)
    assert download(tmp_path / "store") == (1, {"losses.csv": "file\nlog\n"})
    finish(host)
    assert download(tmp_path / "store") == (0, {"losses.csv": "file\nlog\n"})


@pytest.mark.parametrize(("clock_s", "is_noticed"), [(-3600, True), (3600, False), (0, False)])
def test_an_earlier_hosts_version_is_damage_unless_it_may_have_arrived_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock_s: int, is_noticed: bool
) -> None:
    first, second = (Host(tmp_path / name, tmp_path / "store") for name in "ab")
    first.write("model", "old")
    now = time.time
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now() + clock_s)
        copy(first)
    second.journal.note(Step(1, 5))
    second.write("model", "new")
    finish(second)
    assert download(tmp_path / "store") == (0, {"model": "new"})
    first.remote.write("model", b"old")
    assert download(tmp_path / "store")[0] == is_noticed


def test_what_a_rollback_has_withdrawn_is_not_missing(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    host.journal.note(Step(1, 5))
    host.write("model", "x")
    copy(host)
    index = OutputIndex.read(host.journal.store)
    for step, absent in ((4, []), (6, ["model"])):
        assert OutputVerifier(host.journal.store, index, [Rollback("key", step)]).absent([]) == absent


def test_a_new_host_restores_no_damaged_file(tmp_path: Path) -> None:
    first, second = (Host(tmp_path / name, tmp_path / "store") for name in "ab")
    for name in ("best.pt", "config"):
        first.write(name, "intact")
    copy(first)
    DAMAGE["changed"](tmp_path / "store/outputs/best.pt")
    assert restore(second).damaged == ["best.pt"]
    assert not (second.cwd / "best.pt").exists() and (second.cwd / "config").exists()


def test_a_damaged_index_does_not_turn_off_the_verification(tmp_path: Path, capfd: Any) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    host.write("best.pt", "intact")
    finish(host)
    assert download(tmp_path / "store")[0] == 0
    for path in (tmp_path / "store" / INDEX).glob("*.json"):
        path.write_bytes(path.read_bytes()[:20])
    code, files = download(tmp_path / "store")
    assert (code, files["best.pt"]) == (1, "intact") and "can't be verified" in capfd.readouterr().err
    with pytest.raises(StorageError, match="nothing was deleted"):
        remove._verify_outputs(str(tmp_path / "store"))


def test_a_store_without_hashes_downloads(tmp_path: Path, capfd: Any) -> None:
    """The index is that of 0.6.0, which listed neither every replacement nor every removal."""
    remote = RemoteFS(str(tmp_path / "store"))
    stored = {name: [1.0, 2, [], 3, 4] for name in ("model", "removed", "_finished/2")}
    index = {"stored": stored, "awaited": {}, "deleted": {}, "left_out": {}, "published": [], "cwd": "/a"}
    remote.write(f"{INDEX}/0123-1.json", json.dumps(index).encode())
    remote.write("outputs/model", b"replaced")
    remote.write("outputs/_finished/2", b"")
    assert download(tmp_path / "store") == (0, {"model": "replaced"})
    assert "weren't verified" in capfd.readouterr().out
