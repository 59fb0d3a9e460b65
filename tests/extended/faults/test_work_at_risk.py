"""Checkpoints by time and with the framework, and stops in the middle of a step, keep the work and change no bit."""

import os
from pathlib import Path

import pytest
from cases import in_full

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import EXIT_STOPPED
from tests.system.faults.test_work_at_risk import train, undisturbed, weights


def saved_steps(run_dir: Path) -> list[int]:
    return [e["step"] for e in read_events(run_dir) if e["kind"] == "checkpoint" and e["action"] == "save"]


@pytest.mark.parametrize("groups", [*in_full(1), 2])
def test_checkpoints_by_time_change_no_bit(tmp_path: Path, groups: int) -> None:
    flags = f"--groups={groups} --fault_tolerance.min_replica_size={groups}"
    train(tmp_path, "loop", f"{flags} --checkpoint.interval_s=0.001 --checkpoint.store=store")
    assert saved_steps(tmp_path / "run")[0] == 1 + groups, "a first update has no leader, and peers hash a step later"
    assert checkpoint_files.checkpoint_steps(tmp_path / "run") == [6]
    assert CheckpointStore(str(tmp_path / "store")).valid_steps() == [6]
    other = undisturbed("loop", flags)
    assert saved_steps(other / "run") == [6] and weights(tmp_path) == weights(other)
    lineages = [{e["lineage"] for e in read_events(d / "run") if e["kind"] == "commit"} for d in (tmp_path, other)]
    assert lineages[0] == lineages[1]


@pytest.mark.parametrize("front_end", ["hf", *in_full("lightning")])
@pytest.mark.parametrize("flags", ["", *in_full("--groups=2 --fault_tolerance.min_replica_size=2")])
def test_the_run_checkpoints_when_its_framework_does(tmp_path: Path, front_end: str, flags: str) -> None:
    train(tmp_path, f"{front_end} saves", flags)
    steps = saved_steps(tmp_path / ("run" if flags else "out/_outlast"))
    assert len(steps) == 3 and steps[0] in (2, 2 + bool(flags)), "an epoch has two steps"
    assert weights(tmp_path) == weights(undisturbed(front_end, flags))


@pytest.mark.parametrize("flags", ["", *in_full("--data-parallel=1")])
def test_lightning_requeues_after_the_checkpoint_and_the_job_resumes(tmp_path: Path, flags: str) -> None:
    scontrol = tmp_path / "scontrol"
    scontrol.write_text('#!/bin/sh\necho "$* $(find . -name manifest.json | wc -l)" >> calls\n')
    scontrol.chmod(0o755)
    slurm = {"JOB_ID": "77", "JOB_NAME": "a", "NTASKS": "1", "PROCID": "0", "LOCALID": "0", "NODEID": "0"}
    env = {f"SLURM_{name}": value for name, value in slurm.items()} | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    (tmp_path / "slow").write_text("SIGUSR1")
    train(tmp_path, "lightning", flags, EXIT_STOPPED, **env)
    assert (tmp_path / "calls").read_text() == "requeue 77 1\n"
    assert "resumed from step 2" in train(tmp_path, "lightning", flags, **env)
    assert weights(tmp_path) == weights(undisturbed("lightning", flags))
