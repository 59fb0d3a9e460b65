"""`outlast branch`: a branch is the run that its config would have trained from scratch."""

import dataclasses
import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from planted_document import SPIKE_STEP, STEPS, planted_config, spikes
from tiny_runs import tiny_config, trained

from outlast.audit import Audit, audit, compare
from outlast.audit.run_model import read_run
from outlast.cli import main
from outlast.config import with_run_dir
from outlast.errors import ConfigError
from outlast.events import EventLog, last_commit, read_events, rollback_log, to_line
from outlast.events.suspect_steps import SuspectSteps
from outlast.state.storage.rollback import stored_suspects
from outlast.tools.dashboard.event_reader import EventChunkReader
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.dashboard.status import run_status
from outlast.tools.plot import plot_data
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from outlast.trainer.corpus import prepare
from outlast.trainer.loader import load_run_config, load_trainer
from outlast.trainer.worker import new_incarnation_id

Capture = pytest.CaptureFixture[str]


class Counting(Trainer):
    """A trainer with its own data."""

    def batch(self, samples: range) -> torch.Tensor:
        return (torch.tensor(samples)[:, None] * torch.arange(17)) % 251


def train(config: Config) -> Audit:
    """Train in this process as a new incarnation, and return the run's audit, which must pass."""
    torch.set_num_threads(1)
    life = new_incarnation_id()
    events = EventLog(config.job.run_dir, f"g0.{life}", group=0, life=life, rank=0)
    try:
        load_trainer(config.job.trainer)(config, events).train()
    finally:
        events.emit("exit", code=0, step=0, reason="")
        events.close()
    return audited(Path(config.job.run_dir))


def audited(run_dir: Path) -> Audit:
    report = audit(read_events(run_dir))
    assert (report.broken, report.incidents) == ((), ())
    return report


def stored(run_dir: Path) -> Config:
    return with_run_dir(load_run_config(run_dir / "config.toml"), str(run_dir))


def branch(run_dir: Path, new: Path, *flags: str) -> Config:
    assert main(["branch", str(run_dir), str(new), *flags]) == 0
    return stored(new)


def assert_equals_training_from_scratch(config: Config) -> Audit:
    """Train a branch, compare it with a new run of its config, and return its audit."""
    report, expected = train(config), train(with_run_dir(config, f"{config.job.run_dir}-scratch"))
    assert report.finished and compare(report, expected).same
    assert report.digests == expected.digests and len(report.history) == config.training.steps
    return report


def contents(directory: Path) -> dict[Path, tuple[int, bytes]]:
    return {p: (p.stat().st_mtime_ns, p.read_bytes() if p.is_file() else b"") for p in directory.rglob("*")}


def batches(report: Audit) -> list[int]:
    return [step.samples[1] // 8 for step in report.history]


@pytest.fixture(scope="module")
def parent(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a finished run of 6 steps, with a checkpoint every 2 and a store."""
    directory = tmp_path_factory.mktemp("parent")
    train(tiny_config(directory / "run", checkpoint={"store": str(directory / "store")}))
    return directory / "run"


@pytest.mark.full
def test_skipping_the_bad_document_removes_the_spike(tmp_path: Path) -> None:
    before = train(planted_config(tmp_path / "run", checkpoint={"interval": SPIKE_STEP - 1}))
    assert spikes({s.step: s.loss for s in before.history}) == [SPIKE_STEP]
    after = train(branch(tmp_path / "run", tmp_path / "new", "--skip", str(SPIKE_STEP)))
    assert len(after.history) == STEPS and spikes({s.step: s.loss for s in after.history}) == []
    assert [s.lr for s in after.history] == [s.lr for s in before.history]
    assert after.history[SPIKE_STEP - 1].samples == before.history[SPIKE_STEP].samples


@pytest.mark.full
def test_branch_equals_training_from_scratch_and_leaves_its_parent_alone(parent: Path, tmp_path: Path) -> None:
    before = contents(parent.parent)
    report = assert_equals_training_from_scratch(branch(parent, tmp_path / "new", "--skip", "3:4", "--skip", "6"))
    assert batches(report) == [1, 2, 5, 7, 8, 9]
    assert report.notes == (
        f"branched from {parent} after step 2, without the data of that run's steps 3:4,6: data.skip_batches from '' "
        "to '3:4,6'",
    )
    assert contents(parent.parent) == before


def test_branch_without_skips_repeats_its_parent(parent: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    assert train(branch(parent, tmp_path / "new", "--step", "4")).digests == audited(parent).digests


def test_branch_from_the_start(parent: Path, tmp_path: Path) -> None:
    assert batches(train(branch(parent, tmp_path / "new", "--skip", "1:1000000000")))[0] == 1_000_000_001


def test_new_branch_looks_stopped_at_its_step(parent: Path, tmp_path: Path, capsys: Capture) -> None:
    new = tmp_path / "a b"
    branch(parent, new, "--skip", "5")
    assert capsys.readouterr().out.endswith(f": outlast train --config '{new}/config.toml' '--job.run_dir={new}'\n")
    report, state = audited(new), RunState()
    assert (report.committed_steps, report.steps, report.finished, last_commit(new)) == (4, 6, False, 4)
    for source, lines, _ in EventChunkReader(new).read():
        state.add_lines(source, lines)
    status = run_status(state, time.time())
    assert (status["state"], status["step"], status["damaged"], status["save"]) == ("stopped", 4, "", None)
    plot = plot_data("new", read_run(read_events(new)))
    assert (list(plot.loss), plot.branch_steps) == ([1, 2, 3, 4], (4,))


@pytest.mark.full
def test_branch_of_a_branch_names_its_own_steps(parent: Path, tmp_path: Path) -> None:
    first = branch(parent, tmp_path / "first", "--skip", "3:4")
    assert branch(tmp_path / "first", tmp_path / "early", "--skip", "3").data.skip_batches == "3:5"
    train(first)
    report = assert_equals_training_from_scratch(branch(tmp_path / "first", tmp_path / "second", "--skip", "5"))
    assert batches(report) == [1, 2, 5, 6, 8, 9] and len(report.notes) == 2


@pytest.mark.full
def test_subclass_with_its_own_batches(tmp_path: Path) -> None:
    train(tiny_config(tmp_path / "run", job={"trainer": f"{__name__}:Counting"}))
    report = assert_equals_training_from_scratch(branch(tmp_path / "run", tmp_path / "new", "--skip", "3"))
    assert batches(report) == [1, 2, 4, 5, 6, 7]


@pytest.mark.full
def test_branch_follows_the_history_after_a_rollback(parent: Path, tmp_path: Path) -> None:
    run = shutil.copytree(parent, tmp_path / "run")
    allowed = {"load_step": 2, "allow_change": ("optimizer.lr",)}
    expected = train(tiny_config(run, optimizer={"lr": 1e-3}, checkpoint=allowed))
    for step in (2, 4):
        assert train(branch(run, tmp_path / f"new{step}", "--step", str(step))).digests == expected.digests


@pytest.mark.full
def test_branch_keeps_the_settings_and_corpus_of_its_step(tmp_path: Path, capsys: Capture) -> None:
    run = tmp_path / "run"
    expected = train(tiny_config(run, training={"steps": 4}))
    (tmp_path / "text.txt").write_text("other words " * 200)
    prepare([tmp_path / "text.txt"], tmp_path / "other")
    allowed = {"allow_change": ("training.steps", "corpus")}
    extended = train(tiny_config(run, data={"path": str(tmp_path / "other")}, checkpoint=allowed))
    assert train(branch(run, tmp_path / "before", "--step", "2")).digests == expected.digests
    assert "later changed training.steps, corpus" in capsys.readouterr().out
    assert train(branch(run, tmp_path / "at", "--step", "4")).digests == extended.digests


@pytest.mark.full
def test_quarantine_and_suspect_steps_are_inherited(parent: Path, tmp_path: Path, capsys: Capture) -> None:
    run, host = shutil.copytree(parent, tmp_path / "run"), "host, group 1"
    rollback_log.append(run, rollback_log.Rollback(host, 6))
    late = EventLog(run, "g0.late", group=0, life="late", rank=0)
    late.emit("suspect", machine=host, steps=[1, 6])
    late.close()
    config, expected = branch(run, tmp_path / "new", "--skip", "5"), SuspectSteps(host, 1, 4)
    assert f"warning: {expected.describe(tmp_path / 'new')}" in capsys.readouterr().out
    assert audit(read_events(tmp_path / "new")).broken == (str(expected),)
    trained(config)
    assert audit(read_events(tmp_path / "new")).broken == (str(expected),)
    assert stored_suspects(tmp_path / "new") == [expected]
    assert rollback_log.read_all(tmp_path / "new") == [rollback_log.Rollback(host, 4)]
    assert train(branch(run, tmp_path / "clean", "--step", "0")).suspect == ()


def test_resume_may_skip_only_untrained_steps(parent: Path, tmp_path: Path) -> None:
    config = branch(parent, tmp_path / "new", "--step", "4")
    rules = dataclasses.replace(config.checkpoint, allow_change=("data.skip_batches",))

    def skipping(text: str) -> Config:
        return dataclasses.replace(config, checkpoint=rules, data=dataclasses.replace(config.data, skip_batches=text))

    with pytest.raises(ConfigError, match="changes the data of step 4, but the run has trained 4 steps"):
        train(skipping("4"))
    assert batches(train(skipping("5"))) == [1, 2, 3, 4, 6, 7]


@pytest.mark.variations
@pytest.mark.parametrize("setting", ["", "4", "damaged"])
def test_audit_checks_samples_against_the_setting(setting: str, parent: Path, tmp_path: Path) -> None:
    train(branch(parent, tmp_path / "new", "--skip", "3"))
    events = read_events(tmp_path / "new")
    [e for e in events if e["kind"] == "start"][-1]["trajectory"]["data.skip_batches"] = setting
    report = audit(events)
    assert not report.samples_exactly_once and any("step 3 with samples [24, 32)" in line for line in report.broken)


def rejection(capsys: Capture, *args: Any) -> str:
    """Run the command, which must fail with one line, and return that line."""
    capsys.readouterr()
    assert main(["branch", *map(str, args)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    return line


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "neither --skip nor --step"),
        ("--skip 3-4", "--skip has '3-4': expected a number"),
        ("--skip 3 --step 3", "expected at most --step 2"),
        ("--step -1", "expected 0 or more"),
        ("--skip 9", "has committed only 6"),
        ("--skip 3,70", "--skip has 70: expected steps up to 6"),
        ("--step 6", "leaves nothing to train"),
    ],
)
def test_bad_steps(flags: str, message: str, parent: Path, tmp_path: Path, capsys: Capture) -> None:
    assert message in rejection(capsys, parent, tmp_path / "new", *flags.split())
    assert not list(tmp_path.iterdir())


def test_bad_directories(parent: Path, tmp_path: Path, capsys: Capture) -> None:
    (tmp_path / "file").write_text("mine")
    for run, new, message in [
        (parent, tmp_path, "already exists"),
        (parent, tmp_path / "file", "already exists"),
        (parent, parent / "new", "is inside"),
        (tmp_path / "missing", tmp_path / "new", "no such directory"),
        (parent / "checkpoints", tmp_path / "new", "no events found"),
    ]:
        assert message in rejection(capsys, run, new, "--skip", "3")
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (lambda text: text.replace('"trainer":"Trainer"', '"trainer":"a script"'), "was trained by a script"),
        (
            lambda text: text.replace('"trajectory":{', '"trajectory":{"fault_tolerance.semi_sync_method":"diloco",'),
            "is semi-synchronous",
        ),
    ],
)
def test_other_kinds_of_runs(
    edit: Callable[[str], str], message: str, parent: Path, tmp_path: Path, capsys: Capture
) -> None:
    (file,) = (shutil.copytree(parent, tmp_path / "run") / "events").glob("*.jsonl")
    file.write_text(edit(file.read_text()))
    assert message in rejection(capsys, tmp_path / "run", tmp_path / "new", "--skip", "3")


def test_a_scripts_branch_keeps_its_gpus_per_rank(parent: Path, tmp_path: Path, capsys: Capture) -> None:
    run_dir, new = shutil.copytree(parent, tmp_path / "run"), tmp_path / "new"
    record = {"program": {"script": ["train.py"]}, "directory": "", "sources": {}, "variables": {}}
    (run_dir / "programs").mkdir(exist_ok=True)
    (run_dir / "programs/known.json").write_text(json.dumps(record | {"options": {"gpus_per_rank": 2}}))
    (file,) = (run_dir / "events").glob("*.jsonl")
    as_script = {"trainer": "a script", "program": "known"}
    file.write_text("".join(to_line(e | as_script if e["kind"] == "start" else e) for e in read_events(run_dir)))
    assert main(["branch", str(run_dir), str(new), "--step", "0"]) == 0
    assert "--gpus-per-rank=2" in capsys.readouterr().out.rpartition("to train it: ")[2].split()
    assert "--gpus-per-rank=2" in json.loads((new / "script.json").read_text())["flags"]
