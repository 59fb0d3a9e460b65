"""Loops with epochs, phases, carried variables, loss scaling and `break` are bitwise identical under real faults."""

import os
import re

import pytest
from forked import Forked, outlast
from loop_shapes import SHAPES
from paths import SUPPORT

from outlast.errors import EXIT_OK
from outlast.state.storage import checkpoint_files

SCRIPT = SUPPORT / "loop_shapes.py"
MODES = pytest.mark.parametrize("mode", ["exact", pytest.param("float", marks=pytest.mark.full)])


def digest_alone(directory, name):
    directory.mkdir()
    out = directory / "out.txt"
    assert Forked([str(SCRIPT), name], out, None, os.environ, directory).wait(120.0) == EXIT_OK, out.read_text()
    return checkpoint_files.done_marker(directory / "run")["digest"]


def expected_digest(directory, name, mode, *options, **env):
    """Return the digest of an undisturbed run. With float accumulation, its groups decide the number of shares."""
    if mode == "exact":
        return digest_alone(directory, name)
    directory.mkdir()
    return launch(directory, name, "--training.accumulation=float", *options, **env)[0]


def launch(directory, name, *options, **env):
    flags = ["--groups=2", "--run-dir=run", "--fault_tolerance.detection=0.2", *options]
    done = outlast("launch", SCRIPT, *flags, "--", name, cwd=directory, STRUCK=str(directory), **env)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    audit = outlast("audit", directory / "run")
    assert audit.returncode == EXIT_OK, audit.stdout
    return checkpoint_files.done_marker(directory / "run")["digest"], done.stdout + audit.stdout


@pytest.mark.timing
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "adversarial" else pytest.mark.full) for name in SHAPES]
)
@MODES
def test_groups_that_are_killed_in_mid_epoch_match_one_process(tmp_path, name, mode):
    faults, flags = "0:2:update 1:5:update 0:7:update", [f"--training.accumulation={mode}"]
    digest, out = launch(tmp_path, name, *flags, "--fault_tolerance.min_replica_size=2", MOMENTS=faults)
    assert digest == expected_digest(tmp_path / "alone", name, mode)
    assert "healed from" in out and {f.name for f in tmp_path.glob("*:*")} == {*faults.split()}


@pytest.mark.full
@pytest.mark.timing
@pytest.mark.parametrize("name", ["epochs", "recurrent"])
@MODES
def test_a_paused_group_skips_the_epochs_that_it_missed(tmp_path, name, mode):
    flags = [f"--training.accumulation={mode}", "--chaos=stop g1 at step 1 for 3s"]
    digest, out = launch(tmp_path, name, *flags, PACE="0.5")
    assert digest == expected_digest(tmp_path / "alone", name, mode)
    assert "healed from" in out or "replayed" in out


@pytest.mark.full
@pytest.mark.timing
@MODES
def test_sharded_ranks_match_one_process_with_short_steps_and_phases(tmp_path, mode):
    flags = ["--ranks-per-group=2", *["--batch-multiplier=2"] * (mode == "float")]  # a microbatch for each rank
    digest, _ = launch(tmp_path, "epochs", *flags, f"--training.accumulation={mode}", SHARDED="1", MOMENTS="1:4:update")
    assert digest == expected_digest(tmp_path / "alone", "epochs", mode, *flags, SHARDED="1")


@pytest.mark.full
@pytest.mark.timing
@pytest.mark.parametrize("name", ["epochs", "adversarial", "half_precision"])
@MODES
def test_loops_train_semi_synchronously(tmp_path, name, mode):
    semi_sync = ["--fault_tolerance.semi_sync_method=local_sgd", "--fault_tolerance.sync_steps=2"]
    _, out = launch(tmp_path, name, *semi_sync, f"--training.accumulation={mode}", MOMENTS="1:5:update", PACE="0.1")
    assert re.search(r"shared weights equal +yes", out), out
