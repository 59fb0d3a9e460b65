"""A leader's files reach the next leader through the store, and the run knows which ones haven't."""

import math
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from outlast.cli import main
from outlast.config.context.launch_context import launch_context
from outlast.config.context.placement import Local, SharedStore
from outlast.config.context.rank_plan import RankPlan
from outlast.core.events import rollback_log
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import DataError, StorageError
from outlast.launch.outputs import copy_requests, hooks, journal, prefetch
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.records import Behind, Checkpoint, Delete, Leader, Write
from outlast.launch.outputs.restore import FileRestorer, restore_logs
from outlast.launch.outputs.transfer import FileUploader
from outlast.launch.store.outputs import OutputCopier
from outlast.utils.user_program import Program
from tests.unit.launch.outputs.test_outputs import Host


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Host]:
    """Return a leader's host and a follower's. This process is a rank of the first."""
    hosts = [Host(tmp_path / name, tmp_path / "store", is_leader=name == "a") for name in "ab"]
    monkeypatch.setattr(launch_context, "plan", RankPlan(outputs=hosts[0].journal))
    monkeypatch.setattr(journal, "_noted", {})
    monkeypatch.setattr(journal, "_point", (1, 0))
    monkeypatch.setattr(hooks, "CHECKPOINT_WAIT_S", -copy_requests.ANSWER_S)  # no launcher is running
    return hosts


def save(host: Host, name: str, text: str) -> Path:
    (path := host.cwd / name).parent.mkdir(exist_ok=True)
    journal.note(Write(str(path), "model", replaces=True))
    path.write_text(text)
    return path


def lead(host: Host, step: int, *followers: Host) -> None:
    """Make this process the rank of a host that leads after a step, as the engine does."""
    placement = SharedStore() if followers else Local(has_own_lighthouse=False)
    launch_context.plan = RankPlan(program=Program("train.py"), outputs=host.journal, placement=placement)
    journal._noted.clear()
    pass_disk_tick(host)
    hooks.on_becoming_leader(step)
    pass_disk_tick(host)
    for each in (host, *followers):
        each.journal.note(Leader("g0.0", each is host))


def pass_disk_tick(host: Host) -> None:
    """Wait until the disk's coarse clock has passed the present."""
    now_ns = time.time_ns()
    while host.journal.file.stat().st_ctime_ns <= now_ns:
        host.journal.file.touch()


def checkpoint(host: Host, step: int) -> None:
    hooks.on_capture(step)
    pass_disk_tick(host)
    host.copy()
    with hooks.checkpoint_upload(step, is_urgent=False):
        pass


def delete(path: Path, after_step: int) -> None:
    journal.set_point((1, after_step))
    journal.note(Delete(str(path)))
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def files_of(directory: Path) -> dict[str, str]:
    files = (path for path in directory.rglob("*") if path.is_file() and not path.is_relative_to(directory / "run"))
    return {str(path.relative_to(directory)): path.read_text() for path in files}


def test_a_model_is_unstored_from_each_save_until_its_upload(hosts: list[Host], monkeypatch: Any) -> None:
    leader = hosts[0]
    leader.write("notes.txt", "x")
    for text in ("first", "second"):
        assert not hooks.unstored_models()
        save(leader, "best.pt", text)
        assert hooks.unstored_models() == ["best.pt"]
        leader.copy()
    assert not hooks.unstored_models()
    monkeypatch.delattr(journal.Journal, "read")
    assert not hooks.unstored_models()


@pytest.mark.parametrize(
    ("kinds", "counts"),
    [(["resumable"], False), (["best"], False), (["best", "irreplaceable"], True), (["only weights"], True)],
)
def test_a_trainers_checkpoint_counts_only_if_it_cant_be_rebuilt(hosts: list[Host], kinds: Any, counts: bool) -> None:
    directory = save(hosts[0], "checkpoint-2/model", "x").parent
    hosts[0].journal.note(*(Checkpoint(str(directory), kind) for kind in kinds))
    assert bool(hooks.unstored_models()) == counts


def test_a_checkpoint_is_complete_once_the_earlier_models_are_stored(hosts: list[Host]) -> None:
    leader = hosts[0]
    never_stored = save(leader, "best-1.pt", "x")
    hooks.on_capture(2)
    never_stored.unlink()
    save(leader, "best-3.pt", "x")
    hooks.on_capture(4)
    with hooks.checkpoint_upload(4, is_urgent=False):
        assert [*map(hooks.is_complete_checkpoint, (0, 2, 4))] == [True, False, False]
    leader.copy()
    assert [*map(hooks.is_complete_checkpoint, (0, 2, 4))] == [True, False, True]


def test_a_leader_that_leaves_stores_everything_or_says_so(hosts: list[Host]) -> None:
    leader = hosts[0]
    assert not hooks.store_for_next_leader(0.0)
    OutputCopier(leader.journal, print).is_paused = True
    save(leader, "best.pt", "x")
    with leader.write("train.log", "1\n", "log").open("a") as log:
        log.write("2\n")
        assert hooks.store_for_next_leader(60.0)
    assert leader.remote.read("train.log") == b"1\n2\n" and not hooks.unstored_models()


@pytest.mark.parametrize(("cause", "stays"), [(rollback_log.LOST_LEADER, True), ("a divergence", False)])
def test_only_a_rollback_of_wrong_steps_withdraws_their_files(hosts: list[Host], cause: str, stays: bool) -> None:
    save(hosts[0], "best.pt", "x")
    hosts[0].copy()
    rollback_log.append(hosts[1].journal.run_dir, rollback_log.Rollback(rollback_log.rollback_key(cause, 0), 0))
    assert ("best.pt" in hosts[1].copy()) == stays


def test_a_host_that_leads_again_finds_the_files_as_the_last_leader_has_left_them(hosts: list[Host]) -> None:
    a, b = hosts
    b.journal.note(Write(str(b.cwd / "history.json"), in_training=False, replaces=True))
    (b.cwd / "history.json").write_text("[]")
    lead(a, 0, b)
    for name in ("history.json", "best-1/model", "latest", "kept"):
        a.write(name, "by a")
    a.write("metrics.json", "1\n", "log")
    a.copy()
    lead(b, 2, a)
    assert files_of(b.cwd) == files_of(a.cwd)
    delete(b.cwd / "best-1", 2)
    delete(b.cwd / "latest", 2)
    b.write("history.json", "by b")
    b.write("metrics.json", "2\n", "log")
    b.copy()
    lead(a, 4, b)
    assert files_of(a.cwd) == {"history.json": "by b", "kept": "by a", "metrics.json": "1\n2\n"}
    assert not (a.cwd / "best-1").exists()
    a.write("latest", "again")
    a.copy()
    lead(b, 6, a)
    assert files_of(b.cwd) == files_of(a.cwd) == b.copy(is_finished=True)


def test_open_files_stay_usable_and_only_the_leaders_lines_are_in_the_log(hosts: list[Host]) -> None:
    a, b = hosts
    lead(a, 0, b)
    with b.write("train.log", "", "log").open("a") as log, b.write("table", "").open("w") as table:
        log.write("a follower's line\n")
        a.write("train.log", "1\n", "log")
        a.write("table", "1")
        a.copy()
        lead(b, 1, a)
        log.write("2\n")
        table.write("2")
    for _ in range(2):  # it doesn't know yet that it has been replaced
        a.journal.note(Leader("g0.0", True))
        a.write("train.log", "too late\n", "log")
        a.copy()
        assert b.copy() == {"train.log": "1\n2\n", "table": "2"}


def test_a_follower_adds_nothing_to_the_leaders_log(hosts: list[Host]) -> None:
    a, b = hosts
    a.write("train.log", "1\n", "log")
    a.copy()
    restore_logs(b.journal)
    b.write("train.log", "starting\n", "log")
    assert b.copy(is_last=False) == {"train.log": "1\n"}


@pytest.mark.parametrize("resumed", [0, 1], ids=["same disk", "new disk"])
def test_a_resume_finds_what_was_deleted_or_rewritten_after_its_checkpoint(hosts: list[Host], resumed: int) -> None:
    a, host = hosts[0], hosts[resumed]
    for name in ("best-1", "best-2", "out/history"):
        save(a, name, "early")
    a.copy()
    delete(a.cwd / "best-1", 1)
    checkpoint(a, 2)
    delete(a.cwd / "best-2", 2)
    save(a, "out/history", "late")
    save(a, "step-3/model", "late")
    assert a.copy().keys() == {"best-2", "out/history", "step-3/model"}
    main(["download", a.journal.store, str(result := a.cwd.with_name("result"))])
    assert files_of(result) == files_of(a.cwd)

    lead(host, 2)
    expected = {"best-2": "early", "out/history": "late"}
    assert files_of(host.cwd) == expected | ({} if resumed else {"step-3/model": "late"})
    checkpoint(host, 4)
    assert "best-2" in host.copy() and not OutputIndex.read(a.journal.store).is_deleted("best-2")
    delete(host.cwd / "best-2", 4)
    assert "best-2" in host.copy()
    checkpoint(host, 6)
    assert "best-2" not in host.copy()


def test_a_file_that_every_step_rewrites_is_uploaded(hosts: list[Host], monkeypatch: Any) -> None:
    host = hosts[0]
    path = host.write("history", "1")
    copy_requests.mark_step_end(host.journal)

    def put_during_next_step(files: Any, on_done: Any) -> None:
        path.write_text("")
        RemoteFS.put_files(host.remote, files, on_done)

    monkeypatch.setattr(host.remote, "put_files", put_during_next_step)
    assert host.copy(is_last=False) == {"history": "1"}


def test_a_new_leader_takes_large_files_from_what_it_has_prefetched(hosts: list[Host], monkeypatch: Any) -> None:
    a, b = hosts
    monkeypatch.setattr(prefetch, "MIN_BYTES", 5)
    for text in ("first", "second"):
        save(a, "best.pt", text)
        a.copy()
        restorer = FileRestorer(b.journal, OutputIndex.read(b.journal.store), math.inf, bool)
        prefetch.prefetch(b.journal, restorer.needed_versions(), bool)
    assert not files_of(b.cwd) and len([*b.cwd.glob("run/written/*.prefetched/*")]) == 1
    monkeypatch.delattr(RemoteFS, "get_files")
    lead(b, 1, a)
    assert files_of(b.cwd) == {"best.pt": "second"}


def test_a_leader_that_cant_download_the_results_that_it_lacks_fails(hosts: list[Host], monkeypatch: Any) -> None:
    a, b = hosts
    lead(a, 0, b)
    a.write("best.json", "0.9")
    a.copy()
    b.journal.note(Behind(True))
    monkeypatch.setattr(hooks, "RESTORE_RETRY_DELAYS_S", ())
    monkeypatch.delattr(RemoteFS, "get_files")
    with pytest.raises(StorageError, match="can't be downloaded"):
        lead(b, 1, a)


def test_a_new_leader_rejects_a_damaged_result(hosts: list[Host]) -> None:
    a, b = hosts
    lead(a, 0, b)
    a.write("best.json", "0.9")
    a.copy()
    Path(a.journal.store, "outputs/best.json").write_text("0.1")
    with pytest.raises(DataError, match=r"--checkpoint\.exclude best\.json"):
        lead(b, 1, a)


def test_a_leader_that_cant_download_says_so_and_loses_no_line(
    hosts: list[Host], monkeypatch: Any, capsys: Any
) -> None:
    a, b = hosts
    for step, (leader, follower) in enumerate([(a, b), (b, a)]):
        lead(leader, step, follower)
        leader.write("train.log", f"{step}\n", "log")
        leader.copy()
    with monkeypatch.context() as patch:
        patch.setattr(hooks, "RESTORE_RETRY_DELAYS_S", ())
        patch.delattr(RemoteFS, "get_files")
        lead(a, 2, b)
    assert "can't be downloaded" in capsys.readouterr().out
    a.write("train.log", "2\n", "log")
    assert {*a.copy().values()} == {"0\n1\n", "0\n2\n"}


def test_only_the_programs_changes_need_a_prompt_copy(hosts: list[Host]) -> None:
    host = hosts[0]
    uploader = FileUploader(host.journal, print)
    path = host.write("notes", "x")
    assert uploader.has_news_for_next_leader()
    uploader.copy(host.remote, is_last=True, is_finished=False)
    (host.cwd / "run/logs").mkdir()
    (host.cwd / "run/logs/g0.log").write_text("step 1\n")
    assert not uploader.has_news_for_next_leader()
    delete(path, 1)
    assert uploader.has_news_for_next_leader()
