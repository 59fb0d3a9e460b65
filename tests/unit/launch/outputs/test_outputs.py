"""The copies of a run's outputs, driven through journals as the ranks and the launcher write them."""

import json
import os
import time
from pathlib import Path
from typing import Any

import pytest

from outlast.cli import main
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs import snapshots
from outlast.launch.outputs.discovery import discover
from outlast.launch.outputs.disk import scan
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.log_transfer import copy_logs
from outlast.launch.outputs.records import Checkpoint, Delete, Launch, Leader, Overtaken, Sources, Start, Step, Write
from outlast.launch.outputs.restarts.download import StoredFiles
from outlast.launch.outputs.restarts.manifest import Manifest
from outlast.launch.outputs.restore import FileRestorer, join_logs, restore_logs
from outlast.launch.outputs.selection import Reason, select_outputs
from outlast.launch.outputs.transfer import FileUploader
from outlast.launch.store import outputs
from outlast.launch.store.outputs import OutputCopier
from outlast.tools.runs.store_listing import StoreListing
from outlast.utils.messages import credentials

FORGED_LINKS = {"stored": {}, "awaited": {}, "deleted": {}, "links": {"../escaped": [1, "out"], "root": [1, "/etc"]}}


class Host:
    """A working directory, whose program has begun to train."""

    def __init__(self, directory: Path, store: str | Path, is_leader: bool = True) -> None:
        (directory / "run").mkdir(parents=True)
        self.cwd, self.journal = directory, Journal(str(store), str(directory / "run"), str(directory))
        self.remote = RemoteFS(f"{store}/outputs")
        self.journal.note(Launch(1), Start(1), Leader("g0.0", is_leader))

    def write(self, name: str, text: str, kind: Any = "file") -> Path:
        (path := self.cwd / name).parent.mkdir(parents=True, exist_ok=True)
        self.journal.note(Write(str(path), kind))
        with path.open("a" if kind == "log" else "w") as file:
            file.write(text)
        return path

    def copy(self, is_last: bool = True, is_finished: bool = False) -> dict[str, str]:
        """Copy the outputs, and return what the store then has."""
        copy_logs(self.journal, is_last=is_last)
        FileUploader(self.journal, print).copy(self.remote, is_last=is_last, is_finished=is_finished)
        return {name: self.remote.read(name).decode() for name in self.remote.files() if "_appended" not in name}

    def left_out(self) -> dict[str, Reason]:
        discover(self.journal)
        history = self.journal.read()
        return select_outputs(history, scan(self.journal, history)).left_out


def test_the_store_says_what_it_lacks_and_the_launch_only_what_is_unexpected(tmp_path: Path, capsys: Any) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    copier = OutputCopier(host.journal, print)
    host.journal.note(Start(2), Checkpoint(str(host.write("out/checkpoint-4/model", "").parent), "resumable", 4))
    assert copier.finish(True, False, bool) == (True, f"copied 0 files to {host.remote.address}")
    (host.cwd / "export").mkdir()
    (host.cwd / "export/model.onnx").touch()
    assert copier.finish(True, False, bool)[1].endswith(f"; not copied ({Reason.UNOBSERVED}): export")
    host.write("report", "")
    host.copy()
    main(["download", host.journal.store, str(tmp_path / "result")])
    output = capsys.readouterr().out
    assert "checkpoint-4" not in output and f"({Reason.UNOBSERVED}): export" in output


def test_a_file_from_before_training_is_named_once(tmp_path: Path) -> None:
    host, lines = Host(tmp_path / "a", tmp_path / "store"), []
    host.write("out/model", "x", "model")
    (host.cwd / "out/vocab").touch()
    host.journal.note(Write(str(host.cwd / "out/vocab"), in_training=False))
    for _ in range(2):
        FileUploader(host.journal, lines.append).copy(host.remote, is_last=True, is_finished=False)
    assert len(lines) == 1 and lines[0].endswith("before training: out/vocab")


def test_the_requests_to_the_store_follow_what_has_changed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host, calls, call = Host(tmp_path / "a", tmp_path / "store"), [], RemoteFS._call
    uploader = FileUploader(host.journal, print)

    def copy() -> list[str]:
        calls.clear()
        host.journal.note(Step(time.time_ns(), 1))
        copy_logs(host.journal)
        uploader.copy(host.remote, is_last=False, is_finished=False)
        return calls

    monkeypatch.setattr(RemoteFS, "_call", lambda fs, each, **kw: calls.append(each.__name__) or call(fs, each, **kw))
    for number in range(20):
        host.write(f"samples/{number}", "x")
    host.write("train.log", "1\n", "log")
    assert "list_files" in copy()
    assert not copy()
    host.write("samples/new", "x")
    assert "list_files" not in copy() and host.remote.read("samples/new") == b"x"


@pytest.mark.parametrize("script", ["first", "edited"])
def test_a_host_that_has_waited_replaces_a_result_only_with_an_edited_script(tmp_path: Path, script: str) -> None:
    for name, source in (("a", "first"), ("b", script)):
        host = Host(tmp_path / name, tmp_path / "store")
        copier = OutputCopier(host.journal, print)
        copier.has_waited = name == "b"
        host.write("model", f"{source} on {name}")
        host.journal.note(Sources({"train.py": source}))
        assert copier.finish(True, True, bool)[0]
    assert host.remote.read("model") == (b"first on a" if script == "first" else b"edited on b")


def test_the_store_gets_a_text_without_its_secrets_and_any_other_file_as_it_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "_spellings", ("x7Kq2mZp9Lw4", "training"))
    host = Host(tmp_path / "a", tmp_path / "store")
    harmless = {"binary": "\0x7Kq2mZp9Lw4", "notes": '{"mode": "training", "sample": "postgres://me:secret123@db"}'}
    args = f'{{"key": "x7Kq2mZp9Lw4", "password": "training", "default": "hf_{"aB3" * 12}"}}'
    for name, text in {"args.json": args, **harmless}.items():
        host.write(name, text)
    for row in ("x7Kq2mZp9Lw4\n", "loss 1\n"):
        host.write("train.log", row, "log")
        stored = host.copy(is_finished=True)
    redacted = f'{{"key": "<secret>****", "password": "<secret>", "default": "<secret>{"*" * 31}"}}'
    assert stored == {"args.json": redacted, "train.log": "<secret>****\nloss 1\n", **harmless}
    assert (host.cwd / "args.json").read_text() == args
    assert not StoreListing.read(host.journal.store).fetch(stored, tmp_path, lambda *_: None)  # none counts as damaged


@pytest.mark.parametrize(
    ("case", "is_success"),
    [("lost", False), ("saved again", True), ("abandoned", True), ("for resuming", True)],
)
def test_a_result_that_a_lost_host_never_uploaded_fails_the_launch(tmp_path: Path, case: str, is_success: bool) -> None:
    first, second = Host(tmp_path / "a", tmp_path / "store"), Host(tmp_path / "b", tmp_path / "store")
    first.journal.note(Start(2, uploads_all=True), Step(3, 4))
    path = first.write("out/scores.csv", "first")
    if case == "for resuming":
        first.journal.note(Checkpoint(str(path.parent), "resumable", 6))
    first.journal.note(Step(time.time_ns(), 8))
    FileUploader(first.journal, print).update_index()

    copier = OutputCopier(second.journal, print)
    resumed = StoredFiles(second.journal, 4 if case == "abandoned" else 8, (), bool)
    second.journal.note(*resumed.abandoned(Manifest()))
    second.write("out/scores.csv" if case == "saved again" else "model", "second", "model")
    succeeded, line = copier.finish(True, True, bool)
    assert succeeded == is_success and ("lacks the last version of out/scores.csv" in line) != is_success


def test_a_result_whose_name_cannot_be_stored_fails_the_launch(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    copier = OutputCopier(host.journal, print)
    host.journal.note(Write(str(host.cwd / "data/odd\nsample"), in_training=False))
    (host.cwd / "data").mkdir()
    (host.cwd / "data/odd\nsample").touch()
    assert copier.finish(True, True, bool)[0]
    host.write("two\nlines", "")
    assert copier.finish(True, True, bool)[1].startswith("the store lacks 'two\\nlines':")


def test_a_download_has_the_links_to_its_own_files(tmp_path: Path, capsys: Any) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    copier = OutputCopier(host.journal, print)
    for step in (1, 2):
        model = host.write(f"out/checkpoint-{step}/model", str(step), "model")
        host.journal.note(Checkpoint(str(model.parent), "resumable", step))
    (tmp_path / "dataset").write_text("foreign")
    for name, target in {"best": host.cwd / "out/checkpoint-1", "data": tmp_path / "dataset"}.items():
        host.journal.note(Write(str(host.cwd / name)))
        (host.cwd / name).symlink_to(target)
    assert copier.finish(True, True, bool)[0]
    host.remote.write("../output-index/forged.json", json.dumps(FORGED_LINKS).encode())
    main(["download", host.journal.store, str(result := tmp_path / "result")])
    assert (result / "best").readlink() == Path("out/checkpoint-1") and (result / "best/model").read_text() == "1"
    assert {path.name for path in result.iterdir()} == {"best", "out"} and not (tmp_path / "escaped").exists()
    assert f"({Reason.LINK}): data\n" in capsys.readouterr().out


def test_a_scripts_file_in_a_checkpoint_outlasts_a_better_checkpoint_on_any_host(tmp_path: Path) -> None:
    for step, name in enumerate("ab"):
        host = Host(tmp_path / name, tmp_path / "store")
        directory = host.write(f"checkpoint-{step}/model", "").parent
        host.journal.note(Checkpoint(str(host.write(f"checkpoint-{step}/exported", "")), "addition"))
        host.journal.note(Checkpoint(str(host.cwd / "checkpoint-0"), "best"), Checkpoint(str(directory), "best"))
        stored = host.copy()
    assert stored.keys() == {"checkpoint-0/exported", "checkpoint-1/exported", "checkpoint-1/model"}
    assert not OutputIndex.read(host.journal.store).is_deleted("checkpoint-0/exported")


def test_joined_logs_keep_whole_lines() -> None:
    assert join_logs(b"a\nstep 1\n", b"a\nstep 2\n") == b"a\nstep 1\nstep 2\n"


def test_a_stores_names_neither_escape_nor_replace_nor_add_code(tmp_path: Path) -> None:
    host, elsewhere = Host(tmp_path / "a", tmp_path / "store"), tmp_path / "elsewhere"
    elsewhere.mkdir()
    (host.cwd / "link").symlink_to(elsewhere)
    (host.cwd / "mine.txt").write_text("mine")
    for name in ("mine.txt", "torch.py", ".env", ".git/config", "link/a.log", f"_root{elsewhere}/b.log", "good.log"):
        for prefix in ("", "_appended/"):
            host.remote.write(prefix + name, b"theirs")
    restore_logs(host.journal)
    assert sorted(path.name for path in host.cwd.iterdir()) == ["good.log", "link", "mine.txt", "run"]
    assert (host.cwd / "mine.txt").read_text() == "mine" and not [*elsewhere.iterdir()]


def test_a_file_that_is_being_written_replaces_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    monkeypatch.setattr(snapshots, "MAX_BYTES", 0)
    host.write("model", "complete")
    host.copy()
    path = host.write("model", "ne")
    os.utime(path, (time.time() + 1,) * 2)
    assert host.copy(is_last=False) == {"model": "complete"}

    def put_while_it_grows(files: Any, on_done: Any) -> None:
        RemoteFS.put_files(host.remote, files, lambda name: (path.write_text("newer"), on_done(name)))

    os.utime(path, (1, 1))
    with monkeypatch.context() as patch:
        patch.setattr(host.remote, "put_files", put_while_it_grows)
        assert host.copy(is_last=False) == {"model": "complete"}
    os.utime(path, (2, 2))
    assert host.copy(is_last=False) == {"model": "newer"}


def test_only_what_the_run_deletes_leaves_the_store(tmp_path: Path) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    paths = [host.write(name, "x") for name in ("epoch-1/model", "removed-by-the-user", "rewritten")]
    host.copy()
    for path in paths[:2]:
        path.unlink()
    for name in ("epoch-1", "rewritten"):
        host.journal.note(Delete(str(host.cwd / name)))
    assert host.copy(is_finished=True).keys() == {"removed-by-the-user", "rewritten"}


def test_a_follower_replaces_nothing_with_less_and_a_new_leader_keeps_the_old_log(tmp_path: Path) -> None:
    leader, follower = Host(tmp_path / "a", tmp_path / "store"), Host(tmp_path / "b", tmp_path / "store", False)
    leader.write("train.log", "1\n", "log")
    leader.write("results", "0.9")
    expected = leader.copy()
    follower.write("train.log", "only following\n", "log")
    follower.write("results", "")
    assert follower.copy() == expected
    follower.journal.note(Leader("g0.0", True))
    assert {text for name, text in follower.copy().items() if "log" in name} == {"1\n", "only following\n"}


def test_the_last_copy_reports_a_failure_or_its_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    copier = OutputCopier(host.journal, print)
    host.write("model", "x")
    (tmp_path / "store").write_text("not a directory")
    assert copier.finish(False, False, lambda: False) == (True, "")  # no step was committed in this launch
    monkeypatch.setattr(outputs, "RETRY_DELAYS_S", ())
    is_copied, line = copier.finish(True, True, lambda: False)
    assert not is_copied and "can't all be copied" in line
    monkeypatch.setattr(outputs, "RETRY_DELAYS_S", (1000,))
    assert copier.finish(True, True, lambda: True)[1].endswith("time ran out")


def save_best(host: Host, step: int, text: str = "") -> Path:
    """Write a file in a step, and take that step's checkpoint."""
    path = host.write("best.pt", text or f"step {step}")
    host.journal.note(Write(str(path), replaces=True))
    for offset in (-1, 0):
        host.journal.note(Step(path.stat().st_ctime_ns + offset, step + offset))
    return path


@pytest.mark.parametrize(("own", "stored"), [(10, 50), (50, 10)])
def test_a_host_that_has_waited_ends_with_the_file_of_the_later_step(tmp_path: Path, own: int, stored: int) -> None:
    waiting, other = Host(tmp_path / "a", tmp_path / "store"), Host(tmp_path / "b", tmp_path / "store")
    file = save_best(waiting, own)
    save_best(other, stored)
    other.copy()
    waiting.journal.note(Step(time.time_ns(), 60, has_led=False))
    assert waiting.copy(is_finished=True) == {"best.pt": "step 50"}
    index = OutputIndex.read(waiting.journal.store)
    FileRestorer(waiting.journal, index, 60, bool).restore()
    assert file.read_text() == "step 50" and not index.missing([], 60)


def test_an_earlier_steps_file_wins_only_if_its_host_has_led_to_the_end(tmp_path: Path) -> None:
    behind, ahead = Host(tmp_path / "a", tmp_path / "store"), Host(tmp_path / "b", tmp_path / "store")
    save_best(behind, 10)
    save_best(ahead, 50)
    assert ahead.copy() == behind.copy() == {"best.pt": "step 50"}
    assert behind.copy(is_finished=True) == {"best.pt": "step 10"}
    assert ahead.copy(is_finished=True) == {"best.pt": "step 50"}  # a leader repeats an upload that was replaced


@pytest.mark.parametrize(("overtaken_after_ns", "winner"), [(None, "own"), (-1, "own"), (1, "step 10")])
def test_a_file_of_the_same_step_loses_only_if_its_host_was_then_overtaken(
    tmp_path: Path, overtaken_after_ns: int | None, winner: str
) -> None:
    own, other = Host(tmp_path / "a", tmp_path / "store"), Host(tmp_path / "b", tmp_path / "store")
    written_ns = save_best(own, 10, "own").stat().st_ctime_ns
    save_best(other, 10)
    other.copy()
    if overtaken_after_ns:
        own.journal.note(Overtaken(written_ns + overtaken_after_ns))
    assert own.copy() == {"best.pt": winner}


def test_download_skips_names_that_leave_the_directory(tmp_path: Path) -> None:
    remote = RemoteFS(store := f"memory://{tmp_path}")
    for name in ("good", "../../escaped"):
        remote.write(f"outputs/{name}", b"x")
    main(["download", store, str(tmp_path / "result")])
    assert [path.name for path in tmp_path.rglob("*")] == ["result", "good"]


@pytest.mark.parametrize("moment", ["before its snapshot", "during its upload"])
def test_neither_version_is_stored_if_a_private_file_replaces_a_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moment: str
) -> None:
    host = Host(tmp_path / "a", tmp_path / "store")
    path = host.write("result", "early")
    host.journal.note(Step(time.time_ns(), 1))
    owner, name = (snapshots, "_copy_if_complete") if moment == "before its snapshot" else (RemoteFS, "put_files")
    function = getattr(owner, name)

    def replace_first(*args: Any) -> Any:
        host.write("result", "private").chmod(0o600)
        return function(*args)

    with monkeypatch.context() as patch:
        patch.setattr(snapshots, "last_step_end_ns", lambda _: 2 * time.time_ns())
        patch.setattr(owner, name, replace_first)
        assert "private" not in host.copy(is_last=False).values()
    assert not host.copy(is_finished=True) and path.exists()
    assert OutputIndex.read(host.journal.store).left_out_by_reason(()) == {Reason.OWNER_ONLY: ["result"]}
