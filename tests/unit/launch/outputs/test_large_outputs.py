"""Large logs and checkpoints are sent and restored piece by piece, and other runs' files are never taken for them."""

import math
import os
import time
from pathlib import Path
from typing import Any

import pytest

from outlast.cli import main
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs import copy_requests, hooks, log_transfer, restore, restore_progress
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.log_chunks import stored_outputs
from outlast.launch.outputs.records import Checkpoint, Delete, Directory, Launch, Start
from outlast.launch.outputs.restore import FileRestorer, restore_logs
from outlast.launch.outputs.transfer import FileUploader
from outlast.launch.rank.unmodified import output_watch
from outlast.launch.store import outputs
from outlast.launch.store.outputs import OutputCopier
from tests.unit.launch.outputs.test_outputs import Host

LINES = "".join(f"{number}\n" for number in range(20))


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Host]:
    """Return two hosts for which a few bytes are a large file."""
    monkeypatch.setattr(log_transfer, "MIN_CHUNK_BYTES", 8)
    monkeypatch.setattr(outputs, "SMALL_FILE_BYTES", 16)
    for module in (log_transfer, restore, outputs):
        monkeypatch.setattr(module, "MAX_CHUNK_BYTES", 16)
    return [Host(tmp_path / name, tmp_path / "store") for name in "ab"]


def restore_files(host: Host, max_bytes: float = math.inf) -> FileRestorer:
    restorer = FileRestorer(host.journal, OutputIndex.read(host.journal.store), 1, bool)
    restorer.restore(max_bytes)
    return restorer


def test_a_log_is_sent_once_and_ends_as_one_file(hosts: list[Host], tmp_path: Path, monkeypatch: Any) -> None:
    (first, second), sent, publish = hosts, [], RemoteFS.publish
    first.write("a.log", LINES, "log")
    first.copy()
    main(["download", first.journal.store, str(tmp_path / "early")])
    assert {path.name: path.read_text() for path in (tmp_path / "early").iterdir()} == {"a.log": LINES}

    second.write("a.log", "0\nstart\n", "log")
    restore_logs(second.journal)
    monkeypatch.setattr(RemoteFS, "publish", lambda *args: sent.append(args[2]) or publish(*args))
    second.copy()
    second.write("a.log", "end\n", "log")
    second.copy()
    assert sent == [b"9\nstart\n", b"end\n"]
    assert OutputCopier(second.journal, print).finish(True, True, bool)[0]
    assert second.copy() == {"a.log": f"{LINES}start\nend\n", "_finished/0": ""}


@pytest.mark.parametrize("text", ["", "short\n", f"header\n{LINES}"])
def test_a_rewritten_log_keeps_no_old_chunk(hosts: list[Host], text: str) -> None:
    path = hosts[0].write("a.log", LINES, "log")
    hosts[0].copy()
    path.write_text(text)
    hosts[0].copy()
    log_transfer.join_chunks(hosts[0].journal)
    assert hosts[0].copy() == {"a.log": text}


def test_a_log_above_the_limit_is_kept_beside_its_continuation(hosts: list[Host]) -> None:
    hosts[0].write("a.log", LINES, "log")
    hosts[0].copy()
    restore_logs(hosts[1].journal, max_bytes=0)
    hosts[1].write("a.log", "20\n", "log")
    assert {*hosts[1].copy().values()} == {LINES, "20\n"}


def test_chunks_may_overlap_after_an_interrupted_join_but_leave_no_gap() -> None:
    objects = {"log": 25} | {f"_chunks/log/{start}": 10 for start in (10, 20, 30, 100)}
    assert [chunk.start for chunk in stored_outputs(objects)["log"]] == [0, 20, 30]


def test_a_stops_checkpoint_goes_before_large_files(hosts: list[Host], monkeypatch: Any) -> None:
    host = hosts[0]
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=host.journal))
    monkeypatch.setattr(hooks, "URGENT_WAIT_S", 60.0)
    OutputCopier(host.journal, print).is_paused = True
    host.journal.note(Checkpoint(str(host.write("checkpoint-1/model", LINES).parent), "best"))
    host.copy()
    for name in ("model", "optimizer.pt"):
        host.journal.note(Checkpoint(str(host.write(f"checkpoint-2/{name}", LINES).parent), "best"))
    host.write("large.log", LINES, "log")
    host.write("small.log", "1\n", "log")
    hooks.note_step(2)
    with hooks.checkpoint_upload(2, is_urgent=True):
        assert stored_outputs(host.remote.files()).keys() == {"small.log", "checkpoint-1/model"}
        assert OutputIndex.read(host.journal.store).missing([], 2) == ["checkpoint-2/model"]
    host.copy()
    assert stored_outputs(host.remote.files()).keys() == {"small.log", "large.log", "checkpoint-2/model"}


def test_a_rank_lists_the_missing_files_itself_if_its_launcher_doesnt_answer(
    hosts: list[Host], monkeypatch: Any
) -> None:
    host = hosts[0]
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=host.journal))
    monkeypatch.setattr(hooks, "URGENT_WAIT_S", -copy_requests.ANSWER_S)
    host.write("model", "x")
    hooks.note_step(2)
    with hooks.checkpoint_upload(2, is_urgent=True):
        assert OutputIndex.read(host.journal.store).missing([], 2) == ["model"]


def test_a_download_keeps_what_has_arrived_and_prefers_new_files(
    hosts: list[Host], monkeypatch: Any, capsys: Any
) -> None:
    (first, second), get_files = hosts, RemoteFS.get_files
    for number in range(4):
        first.write(f"{number}.pt", "x" * 1000)
        first.copy()

    def fail_after_one(remote: RemoteFS, files: dict[str, Path], on_done: Any) -> None:
        get_files(remote, dict([*files.items()][:1]), on_done)
        raise ConnectionError

    with monkeypatch.context() as patch, pytest.raises(ConnectionError):
        patch.setattr(RemoteFS, "get_files", fail_after_one)
        restore_files(second)
    restore_files(second, 3000)
    assert {path.name for path in second.cwd.glob("*.pt")} == {"1.pt", "2.pt", "3.pt"}
    assert "in the store: 0.pt\ndownloading 2 files (2.0 kB)" in capsys.readouterr().out


def test_progress_includes_a_file_that_is_still_arriving(tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr(restore_progress, "REPORT_INTERVAL_S", 0.0)
    (tmp_path / "part").write_bytes(bytes(1500))
    restore_progress.RestoreProgress([2 * 10**9], tmp_path).report()
    assert "1.5 kB of 2.0 GB" in capsys.readouterr().out


def test_what_another_run_writes_between_two_launches_is_no_output(hosts: list[Host]) -> None:
    host = hosts[0]
    host.journal.note(Directory(str(host.cwd), checkpoint_pattern=f"{host.cwd}/checkpoint-*"))
    paths = [host.write(name, "ours") for name in ("best.pt", "checkpoint-1/model")]
    stored = host.copy()
    for path in (*paths, host.cwd / "checkpoint-1/optimizer.pt"):
        path.write_text("theirs")
    while host.journal.file.stat().st_mtime_ns <= path.stat().st_ctime_ns:  # the disk's clock is coarse
        host.journal.file.touch()
    os.utime(host.journal.file, (time.time() - 60,) * 2)
    host.journal.note_launch()
    assert host.copy() == stored
    restore_files(host)
    assert [path.read_text() for path in paths] == ["ours", "ours"] and not path.exists()
    assert [Path(f"{each}.other").read_text() for each in (*paths, path)] == ["theirs"] * 3
    assert host.copy() == stored


def test_a_saved_model_is_an_output_although_the_disks_clock_lags(hosts: list[Host], monkeypatch: Any) -> None:
    host = hosts[0]
    host.journal.file.unlink()
    host.journal.note(Launch(ahead_ns := time.time_ns() + 3600 * 10**9), Start(ahead_ns))
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=host.journal))
    monkeypatch.setattr(launch_context, "has_begun", True)
    path = host.cwd / "model"
    output_watch._record("open", str(path), (path, "w", os.O_WRONLY | os.O_TRUNC))
    path.write_text("x")
    assert host.copy(is_finished=True) == {"model": "x"}


def test_a_finished_run_drops_what_a_lost_host_has_deleted(hosts: list[Host]) -> None:
    first, second = hosts
    path = first.write("old/model", "x")
    first.copy()
    path.unlink()
    path.parent.rmdir()
    first.journal.note(Delete(str(path.parent)))
    for _ in range(2):
        FileUploader(first.journal, print).update_index()
        first.journal.note(Launch(time.time_ns()))
    restore_files(second)
    assert not second.copy(is_finished=True)
