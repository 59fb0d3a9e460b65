"""Branches of launched runs, trained with the command that `outlast branch` prints."""

import shlex
from pathlib import Path

from runs import Process, Train, TrainerLaunch, reference, same_bits

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files


def branch(run_dir: Path, new: Path, *flags: str) -> list[str]:
    """Create a branch, and return the arguments of the printed command."""
    command = Process(new.with_suffix(".branch"), "branch", run_dir, new, *flags)
    assert command.end() == 0, command.output()
    return shlex.split(command.output().rpartition("to train it: outlast ")[2])


def finish(out: Path, *args: str) -> None:
    process = Process(out, *args)
    assert process.end() == 0, process.output()


def test_branch_of_a_live_run_survives_a_kill(tmp_path: Path) -> None:
    slow = {"training__min_unit_ms": 30, "checkpoint__interval": 10, "checkpoint__keep_latest_k": 0}
    parent = TrainerLaunch(tmp_path / "run", 3, "kill g1 at step 5", checkpoint__store=tmp_path / "store", **slow)
    parent.wait_step(26)
    command = branch(parent.run_dir, tmp_path / "new", "--skip", "21:23,30")
    assert command == ["launch", "--run-dir", str(tmp_path / "new"), "--groups", "3"]
    finish(tmp_path / "new.out", *command, "--chaos=kill g0 at step 29")
    report = same_bits(tmp_path / "new", reference(data__skip_batches="21:23,30"))
    assert [(incident.kind, incident.group) for incident in report.incidents] == [("kill", 1), ("kill", 0)]
    parent.same_bits()
    finish(tmp_path / "verify.out", "replay", str(tmp_path / "new"), "--verify")


def test_branch_of_sharded_groups_between_checkpoints(tmp_path: Path) -> None:
    TrainerLaunch(tmp_path / "run", 1, ranks=2, training__steps=12, checkpoint__interval=5).end_in_order()
    finish(tmp_path / "new.out", *branch(tmp_path / "run", tmp_path / "new", "--skip", "8"))
    same_bits(tmp_path / "new", reference(2, training__steps=12, data__skip_batches="8"))
    assert {e["ranks"] for e in read_events(tmp_path / "new") if e["kind"] == "start"} == {2}


def test_a_damaged_checkpoint_is_recomputed(tmp_path: Path) -> None:
    assert Train(tmp_path / "run", training__steps=12, checkpoint__interval=4).end() == 0
    (shard,) = checkpoint_files.checkpoint_path(tmp_path / "run", 8).glob("*.safetensors")
    shard.write_bytes(shard.read_bytes()[:-4] + b"oops")
    finish(tmp_path / "new.out", *branch(tmp_path / "run", tmp_path / "new", "--skip", "9"))
    same_bits(tmp_path / "new", reference(training__steps=12, data__skip_batches="9"))
    finish(tmp_path / "verify.out", "replay", str(tmp_path / "new"), "--verify", "--steps", "9:12")


def test_nothing_is_created_if_the_replay_differs_from_the_record(tmp_path: Path) -> None:
    assert Train(tmp_path / "run", training__steps=6).end() == 0
    (file,) = (tmp_path / "run" / "events").glob("*.jsonl")
    digest = next(e["sha256"] for e in read_events(tmp_path / "run") if e["kind"] == "digest" and e["step"] == 3)
    file.write_text(file.read_text().replace(digest, "0" * 64))
    command = Process(tmp_path / "out", "branch", tmp_path / "run", tmp_path / "branches" / "new", "--skip", "4")
    assert command.end() == 2 and "doesn't match its replay" in command.output(), command.output()
    assert not list((tmp_path / "branches").iterdir())
