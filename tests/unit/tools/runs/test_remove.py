"""`outlast rm` deletes what outlast has written, of a run that nothing uses, after asking. It deletes nothing else."""

import json
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake_run import FakeRun, with_trainer, write_run
from paths import DATA_DIR
from remote_stores import write_checkpoint

from outlast.cli import main
from outlast.core.events import SCRIPT_TRAINER
from outlast.core.run_dir import own_files
from outlast.core.run_dir.checkpoint_files import checkpoint_path, complete_steps
from outlast.core.run_dir.run_lock import LockHolder
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.errors import EXIT_FAILED, EXIT_REFUSED
from outlast.launch.outputs.index import hash_output
from outlast.tools.runs import remove
from tests.unit.tools.runs.test_commands import Capture, add_launch, launched, stored

STEP = "checkpoints/step-00000008"
CHECKPOINT = {f"{STEP}/manifest.json", f"{STEP}/0123456789ab-state.json", f"trainings/2/{STEP}/manifest.json"}
RESULTS = {"outputs/model.pt", "outputs/_finished/8", "outputs/train.log", "outputs/_appended/train.log", "run_id"}
USERS = {
    *("notes.txt", "settings", "config.toml", "data/train.jsonl", "events/clicks.jsonl", "logs/mine.log"),
    *("checkpoints/best.pt", f"{STEP}/notes.txt", "checkpoints/step-8/manifest.json", "outputs/by-hand.pt"),
    *("startup/script.sh", "machines/list.txt", "rounds/1.csv", "trainings/2/notes.txt", "rolled-back/mine/x"),
    *(f"nested/{STEP}/manifest.json", "nested/run_id", f"outputs/copy/{STEP}/manifest.json"),
}


def finished(trainer: str = SCRIPT_TRAINER) -> FakeRun:
    run = launched().run(8)
    run.end()
    run.emit("end", code=0, reason="finished")
    run.events = with_trainer(run.events, trainer)
    return run


def fill(directory: Path, names: set[str]) -> None:
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("{}")


def make_store(tmp_path: Path, run: FakeRun) -> Path:
    for event in run.events:
        event |= {"life": "0123abcd"} if "life" in event else {}
    store = Path(stored(tmp_path, run))
    fill(store, CHECKPOINT | RESULTS | USERS | {"output-index/0123abcd-1.json"})
    versions = {"model.pt": [1.0, 8, [], 2], "../notes.txt": [1.0]}
    hashes = {"model.pt": hash_output(store / "outputs/model.pt")}
    index = {"stored": versions, "hashes": hashes, "awaited": {}, "deleted": {}}
    (store / "output-index/0123abcd-1.json").write_text(json.dumps(index))
    return store


def names_in(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


def answer(monkeypatch: pytest.MonkeyPatch, reply: Callable[[], str]) -> None:
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr("builtins.input", lambda question: reply())


def test_only_checkpoints_go_without_all_and_the_users_files_always_stay(tmp_path: Path, capsys: Capture) -> None:
    store = make_store(tmp_path, finished())
    fill(tmp_path / "store-2", CHECKPOINT)
    before = names_in(store)
    assert main(["rm", str(store), "--last", "--yes"]) == 0
    assert names_in(store) == before - CHECKPOINT
    assert main(["status", str(store)]) == 0
    assert main(["rm", f"{store}/", "--all", "--yes"]) == 0
    assert names_in(store) == USERS and names_in(tmp_path / "store-2") == CHECKPOINT
    assert "warning" not in capsys.readouterr().out


def test_the_last_checkpoint_stays_by_default(tmp_path: Path, capsys: Capture) -> None:
    store = make_store(tmp_path, finished())
    fill(store, {"startup/start/values.json"})
    before = names_in(store)
    fill(store, {name.replace("00000008", "00000004") for name in CHECKPOINT})
    for _ in range(2):
        assert main(["rm", str(store), "--yes"]) == 0 and names_in(store) == before
        output = capsys.readouterr().out
        assert "only copy of its final model" in output and "--last deletes" in output


@pytest.mark.parametrize("is_store", [True, False])
def test_the_best_checkpoint_stays_and_the_deleted_steps_are_listed(
    tmp_path: Path, capsys: Capture, is_store: bool
) -> None:
    run, run_dir = finished("outlast.trainer:Trainer"), tmp_path / "local"
    write_run(run_dir, run.events)
    store = CheckpointStore(stored(tmp_path, run))
    for step in (2, 4, 6, 8):
        write_checkpoint(run_dir, step, losses=[(each, abs(each - 4)) for each in range(2, step + 1, 2)])
        store.send(checkpoint_path(run_dir, step), step)
    address = store.address if is_store else str(run_dir)
    for _ in range(2):
        assert main(["rm", address, "--yes"]) == 0
        assert (store.valid_steps() if is_store else [*complete_steps(run_dir, ())]) == [8, 4]
    assert re.search(r"delete .*\(steps 2, 6\)\n(.*\n)*keep +best .*\(step 4\)", capsys.readouterr().out)


@pytest.mark.parametrize("contents", [None, "[]"], ids=["missing", "damaged"])
def test_the_last_checkpoint_stays_unless_the_outputs_are_intact(
    tmp_path: Path, capsys: Capture, contents: str | None
) -> None:
    store = make_store(tmp_path, finished())
    (store / "outputs/model.pt").unlink()
    if contents:
        (store / "outputs/model.pt").write_text(contents)
    assert main(["rm", str(store), "--last", "--yes"]) == EXIT_FAILED and names_in(store) > CHECKPOINT
    assert "model.pt" in capsys.readouterr().err


@pytest.mark.parametrize(("trainer", "is_marked"), [(SCRIPT_TRAINER, False), ("outlast.trainer:Trainer", True)])
def test_some_stores_always_keep_their_last_checkpoint(
    tmp_path: Path, capsys: Capture, trainer: str, is_marked: bool
) -> None:
    store = make_store(tmp_path, finished(trainer))
    if not is_marked:
        (store / "outputs/_finished/8").unlink()
    assert main(["rm", str(store), "--last", "--yes"]) == EXIT_REFUSED and names_in(store) > CHECKPOINT
    assert "omit --last" in capsys.readouterr().err


def test_every_file_of_the_golden_endings_is_recognized() -> None:
    """Those are the files that real launches leave."""
    ids = {"checkpoints": 12, "programs": 16, "start": 16, "written": 12}
    for ending in json.loads((DATA_DIR / "golden_endings.json").read_text()).values():
        in_dir, in_store = (
            {name.replace("ID", "1" * ids.get(name.partition("/")[0], 8)) for name in ending[place]}
            for place in ("run directory", "store")
        )
        outputs = [Path(name).name for name in in_store if Path(name).parent == Path("outputs")]
        assert own_files.parts_of_run_dir(in_dir, is_script=True).keys() == in_dir
        assert own_files.parts_of_store(in_store, outputs, is_semi_sync=False).keys() == in_store


@pytest.mark.parametrize("reply", ["", "n", "yes please", "y"])
def test_it_asks_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reply: str) -> None:
    store = make_store(tmp_path, finished())
    before = names_in(store)
    assert main(["rm", str(store), "--last"]) == EXIT_REFUSED, "there is no terminal"
    answer(monkeypatch, lambda: reply)
    assert main(["rm", str(store), "--last"]) == (0 if reply == "y" else EXIT_FAILED)
    assert names_in(store) == (before - CHECKPOINT if reply == "y" else before)


@pytest.mark.parametrize("code", [1, 2, 3, 6, 143])
def test_an_unfinished_run_keeps_its_checkpoints(tmp_path: Path, code: int) -> None:
    run = launched().run(8)
    run.emit("end", code=code, reason="the code after the loop hasn't run")
    store = make_store(tmp_path, run)
    (store / "outputs/_finished/8").unlink()
    assert main(["rm", str(store), "--yes"]) == EXIT_REFUSED and names_in(store) > CHECKPOINT


@pytest.mark.parametrize("age_s", [30, -3600], ids=["now", "with a clock that is ahead"])
def test_a_host_that_is_starting_to_extend_a_run_makes_it_live(tmp_path: Path, capsys: Capture, age_s: int) -> None:
    store = make_store(tmp_path, finished())
    add_launch(str(store), time.time() - age_s, code=None)
    before = names_in(store)
    assert main(["rm", str(store), "--all", "--yes"]) == EXIT_REFUSED and names_in(store) == before
    assert "is live" in capsys.readouterr().err


def test_a_host_whose_clock_is_behind_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make_store(tmp_path, finished())
    add_launch(str(store), time.time() - 3600, code=None)
    before = names_in(store)

    def report_while_waiting(seconds: float) -> None:
        with (store / "events/launch.2.00000000.jsonl").open("a") as file:
            file.write("\n")

    clock = SimpleNamespace(time=time.time, sleep=report_while_waiting)  # other tests have left threads that sleep
    monkeypatch.setattr(remove, "time", clock)
    assert main(["rm", str(store), "--all", "--yes"]) == EXIT_REFUSED and names_in(store) == before
    clock.sleep = lambda seconds: None
    assert main(["rm", str(store), "--all", "--yes"]) == 0 and names_in(store) == USERS


def test_a_launch_during_the_question_cancels_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make_store(tmp_path, finished())
    answer(monkeypatch, lambda: add_launch(str(store), time.time(), code=None) or "y")
    assert main(["rm", str(store), "--last"]) == EXIT_REFUSED and names_in(store) > CHECKPOINT


def test_one_training_of_a_program_is_rejected(tmp_path: Path) -> None:
    store = make_store(tmp_path, finished())
    run = finished()
    del run.events[0], run.events[-1]
    stored(tmp_path, run, "store/trainings/2")
    assert main(["rm", str(store / "trainings/2"), "--yes"]) == EXIT_REFUSED


def test_an_interrupted_deletion_leaves_nothing_that_looks_complete_and_can_be_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    delete = RemoteFS.remove
    for number, fatal in enumerate(sorted(CHECKPOINT | RESULTS)):
        store = make_store(tmp_path / str(number), finished())

        def delete_or_fail(remote: RemoteFS, name: str, fatal: str = fatal) -> None:
            if name == fatal:
                raise OSError("the network is unreachable")
            delete(remote, name)

        with monkeypatch.context() as patch:
            patch.setattr(RemoteFS, "remove", delete_or_fail)
            assert main(["rm", str(store), "--all", "--yes"]) == EXIT_FAILED
        left = names_in(store)
        assert "outputs/_finished/8" not in left or left > RESULTS
        assert f"{STEP}/manifest.json" not in left or f"{STEP}/0123456789ab-state.json" in left
        monkeypatch.setattr(remove, "WATCH_S", 0.0)
        assert main(["rm", str(store), "--all", "--yes"]) == 0 and names_in(store) == USERS


def test_a_run_directory_keeps_the_users_files_and_what_links_lead_to(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    run_dir, run = tmp_path / "run", finished()
    for event in run.events:
        event |= {"life": "0123abcd"} if "life" in event else {}
    write_run(run_dir, run.events)
    users = {"train.py", "config.toml", "model.pt", f"{STEP}/notes.txt", "checkpoints/epoch=1.ckpt", "logs/mine.log"}
    fill(
        run_dir, users | {"script.json", f"{STEP}/manifest.json", f"{STEP}/state.json", "logs/g0.log", "reopened.json"}
    )
    fill(tmp_path / "other", {"manifest.json"})
    (run_dir / "checkpoints/step-00000004").symlink_to(tmp_path / "other")

    with monkeypatch.context() as patch:
        patch.setattr(remove, "find_lock_holders", lambda run_dir: [LockHolder("launch")])
        assert main(["rm", str(run_dir), "--all", "--yes"]) == EXIT_REFUSED
    assert main(["rm", str(run_dir), "--last", "--yes"]) == EXIT_REFUSED
    assert main(["rm", str(run_dir), "--yes"]) == 0
    assert "only copy of its final model" in capsys.readouterr().out
    assert main(["rm", str(run_dir), "--all", "--yes"]) == 0
    assert names_in(run_dir) == users and (run_dir / "checkpoints/step-00000004/manifest.json").exists()
