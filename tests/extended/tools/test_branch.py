"""`outlast branch`: a branch is the run that its config would have trained from scratch."""

import shutil
from pathlib import Path

import torch
from planted_document import SPIKE_STEP, STEPS, planted_config, spikes
from tiny_runs import tiny_config, trained

from outlast.audit import Audit, audit, compare
from outlast.config import with_run_dir
from outlast.core.events import EventLog, read_events, rollback_log
from outlast.core.events.suspect_steps import SuspectSteps
from outlast.core.run_dir.rollback import stored_suspects
from outlast.trainer import Trainer
from outlast.trainer.config import Config
from outlast.trainer.corpus import prepare
from tests.unit.tools.test_branch import Capture, batches, branch, train
from tests.unit.tools.test_branch import parent as parent


class Counting(Trainer):
    """A trainer with its own data."""

    def batch(self, samples: range) -> torch.Tensor:
        return (torch.tensor(samples)[:, None] * torch.arange(17)) % 251


def assert_equals_training_from_scratch(config: Config) -> Audit:
    """Train a branch, compare it with a new run of its config, and return its audit."""
    report, expected = train(config), train(with_run_dir(config, f"{config.job.run_dir}-scratch"))
    assert report.finished and compare(report, expected).same
    assert report.digests == expected.digests and len(report.history) == config.training.steps
    return report


def contents(directory: Path) -> dict[Path, tuple[int, bytes]]:
    return {p: (p.stat().st_mtime_ns, p.read_bytes() if p.is_file() else b"") for p in directory.rglob("*")}


def test_skipping_the_bad_document_removes_the_spike(tmp_path: Path) -> None:
    before = train(planted_config(tmp_path / "run", checkpoint={"interval": SPIKE_STEP - 1}))
    assert spikes({s.step: s.loss for s in before.history}) == [SPIKE_STEP]
    after = train(branch(tmp_path / "run", tmp_path / "new", "--skip", str(SPIKE_STEP)))
    assert len(after.history) == STEPS and spikes({s.step: s.loss for s in after.history}) == []
    assert [s.lr for s in after.history] == [s.lr for s in before.history]
    assert after.history[SPIKE_STEP - 1].samples == before.history[SPIKE_STEP].samples


def test_branch_equals_training_from_scratch_and_leaves_its_parent_alone(parent: Path, tmp_path: Path) -> None:
    before = contents(parent.parent)
    report = assert_equals_training_from_scratch(branch(parent, tmp_path / "new", "--skip", "3:4", "--skip", "6"))
    assert batches(report) == [1, 2, 5, 7, 8, 9]
    assert report.notes == (
        f"branched from {parent} after step 2, without the data of that run's steps 3:4,6: data.skip_batches from '' "
        "to '3:4,6'",
    )
    assert contents(parent.parent) == before


def test_branch_of_a_branch_names_its_own_steps(parent: Path, tmp_path: Path) -> None:
    first = branch(parent, tmp_path / "first", "--skip", "3:4")
    assert branch(tmp_path / "first", tmp_path / "early", "--skip", "3").data.skip_batches == "3:5"
    train(first)
    report = assert_equals_training_from_scratch(branch(tmp_path / "first", tmp_path / "second", "--skip", "5"))
    assert batches(report) == [1, 2, 5, 6, 8, 9] and len(report.notes) == 2


def test_subclass_with_its_own_batches(tmp_path: Path) -> None:
    train(tiny_config(tmp_path / "run", job={"trainer": f"{__name__}:Counting"}))
    report = assert_equals_training_from_scratch(branch(tmp_path / "run", tmp_path / "new", "--skip", "3"))
    assert batches(report) == [1, 2, 4, 5, 6, 7]


def test_branch_follows_the_history_after_a_rollback(parent: Path, tmp_path: Path) -> None:
    run = shutil.copytree(parent, tmp_path / "run")
    allowed = {"load_step": 2, "allow_change": ("optimizer.lr",)}
    expected = train(tiny_config(run, optimizer={"lr": 1e-3}, checkpoint=allowed), incidents=["rollback"])
    for step, incidents in ((2, []), (4, ["rollback"])):  # only step 4 was committed after the rollback
        config = branch(run, tmp_path / f"new{step}", "--step", str(step))
        assert train(config, incidents).digests == expected.digests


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
