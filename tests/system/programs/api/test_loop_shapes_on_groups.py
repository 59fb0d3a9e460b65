"""Loops with epochs, phases, carried variables, loss scaling and `break` are bitwise identical under real faults."""

import os

import pytest
from cases import by_check, in_release
from forked import Forked, outlast
from loop_shapes import SHAPES
from paths import PROGRAMS_DIR

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK

SCRIPT = PROGRAMS_DIR / "loop_shapes.py"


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
@pytest.mark.parametrize("name", by_check(["adversarial"], release=["adversarial", "half_precision"], full=SHAPES))
@pytest.mark.parametrize("mode", ["exact", *in_release("float")])
def test_groups_that_are_killed_in_mid_epoch_match_one_process(tmp_path, name, mode):
    faults, flags = "0:2:update 1:5:update 0:7:update", [f"--training.accumulation={mode}"]
    digest, out = launch(tmp_path, name, *flags, "--fault_tolerance.min_replica_size=2", MOMENTS=faults)
    assert digest == expected_digest(tmp_path / "alone", name, mode)
    assert "healed from" in out and {f.name for f in tmp_path.glob("*:*")} == {*faults.split()}
