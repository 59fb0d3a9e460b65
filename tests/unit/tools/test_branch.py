"""`outlast branch`: a branch is the run that its config would have trained from scratch."""

import dataclasses
import json
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_release
from tiny_runs import tiny_config

from outlast.audit import Audit, audit
from outlast.audit.run_model import read_run
from outlast.cli import main
from outlast.config import Alerts, kept_toml, with_run_dir
from outlast.core.events import EventLog, last_commit, read_events, to_line
from outlast.errors import ConfigError
from outlast.launch.rank.rank_setup import new_incarnation_id
from outlast.tools.dashboard.event_reader import EventChunkReader
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.dashboard.status import run_status
from outlast.tools.plot import plot_data
from outlast.trainer.config import Config
from outlast.trainer.launching.loader import load_run_config, load_trainer

Capture = pytest.CaptureFixture[str]


def train(config: Config, incidents: Sequence[str] = ()) -> Audit:
    """Train in this process as a new incarnation, and return the run's audit; see `audited`."""
    torch.set_num_threads(1)
    life = new_incarnation_id()
    events = EventLog(config.job.run_dir, f"g0.{life}", group=0, life=life, rank=0)
    try:
        load_trainer(config.job.trainer)(config, events).train()
    finally:
        events.emit("exit", code=0, step=config.training.steps, reason="")
        events.close()
    return audited(Path(config.job.run_dir), incidents)


def audited(run_dir: Path, incidents: Sequence[str] = ()) -> Audit:
    """Return a run's audit, which must pass and list exactly these kinds of incidents."""
    report = audit(read_events(run_dir))
    assert report.broken == () and [incident.kind for incident in report.incidents] == [*incidents]
    return report


def stored(run_dir: Path) -> Config:
    return with_run_dir(load_run_config(run_dir / "config.toml"), str(run_dir))


def branch(run_dir: Path, new: Path, *flags: str) -> Config:
    assert main(["branch", str(run_dir), str(new), *flags]) == 0
    return stored(new)


def batches(report: Audit) -> list[int]:
    return [step.samples[1] // 8 for step in report.history]


@pytest.fixture(scope="module")
def parent(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a finished run of 6 steps, with a checkpoint every 2 and a store."""
    directory = tmp_path_factory.mktemp("parent")
    train(tiny_config(directory / "run", checkpoint={"store": str(directory / "store")}))
    return directory / "run"


def test_branch_without_skips_repeats_its_parent(parent: Path, tmp_path: Path) -> None:
    (tmp_path / "new").mkdir()
    assert train(branch(parent, tmp_path / "new", "--step", "4")).digests == audited(parent).digests


def test_only_its_owner_can_read_a_config_with_an_alerts_command(parent: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(parent, tmp_path / "parent")
    config = dataclasses.replace(stored(copy), alerts=Alerts(("notify --loud",)))
    (copy / "config.toml").write_text(kept_toml(config))
    assert branch(copy, tmp_path / "new", "--step", "4").alerts.to
    assert (tmp_path / "new/config.toml").stat().st_mode & 0o777 == 0o600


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


def test_resume_may_skip_only_untrained_steps(parent: Path, tmp_path: Path) -> None:
    config = branch(parent, tmp_path / "new", "--step", "4")
    rules = dataclasses.replace(config.checkpoint, allow_change=("data.skip_batches",))

    def skipping(text: str) -> Config:
        return dataclasses.replace(config, checkpoint=rules, data=dataclasses.replace(config.data, skip_batches=text))

    with pytest.raises(ConfigError, match="changes the data of step 4, but the run has trained 4 steps"):
        train(skipping("4"))
    assert batches(train(skipping("5"))) == [1, 2, 3, 4, 6, 7]


@pytest.mark.parametrize("setting", ["", *in_release("4", "damaged")])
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
