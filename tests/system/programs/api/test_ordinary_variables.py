"""Ordinary variables are healed from a donor that is in the middle of a step, and resumed on other ranks."""

import os
import shutil

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from paths import DATA_DIR, PROGRAMS_DIR

from outlast.core.run_dir.checkpoint_files import done_marker
from outlast.errors import EXIT_OK, EXIT_STOPPED

SCRIPT = str(PROGRAMS_DIR / "ordinary_variables.py")
COUNTS_IN_MAIN = str(PROGRAMS_DIR / "counts_in_main.py")


def launch(directory, *options, **env):
    flags = ["--run-dir=run", *EXACT, "--fault_tolerance.detection=0.2", *options]
    done = outlast("launch", SCRIPT, *flags, cwd=directory, STRUCK=str(directory), **env)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    return done.stdout


def assert_matches_one_process(directory):
    (alone := directory / "alone").mkdir()
    assert Forked([SCRIPT], alone / "out.txt", None, os.environ, alone).wait(120.0) == EXIT_OK
    assert done_marker(directory / "run")["digest"] == done_marker(alone / "run")["digest"]


@pytest.mark.parametrize("ranks", [1, *in_full(2)])
def test_a_donor_that_waits_in_mid_step_serves_the_values_of_its_last_commit(tmp_path, ranks):
    flags = ["--groups=2", f"--ranks-per-group={ranks}", "--fault_tolerance.min_replica_size=2"]
    out = launch(tmp_path, *flags, MOMENTS="1:5:unit 0:10:unit")  # in mid-epoch, and in an epoch's first step
    assert_matches_one_process(tmp_path)
    logs = "".join(log.read_text() for log in (tmp_path / "run" / "logs").rglob("*.log"))
    assert "healed from" in out and "not saving used_s: it differs" in logs and "logged differs" not in logs


def test_a_run_that_ended_in_mid_epoch_continues_with_the_variables_of_that_epoch(tmp_path):
    for end in ("4", "0"):
        assert (
            Forked([SCRIPT], tmp_path / "out.txt", None, os.environ | {"END_AT": end}, tmp_path).wait(120.0) == EXIT_OK
        )
    assert_matches_one_process(tmp_path)


def test_a_launch_restores_the_variables_of_main_from_a_run_that_python_has_started(tmp_path):
    first = Forked([COUNTS_IN_MAIN], tmp_path / "out.txt", None, os.environ | {"STOP_AT": "3"}, tmp_path)
    assert first.wait(120.0) == EXIT_STOPPED
    done = outlast("launch", COUNTS_IN_MAIN, "--run-dir=run", "--groups=1", cwd=tmp_path)
    assert done.returncode == EXIT_OK and "total 6" in done.stdout, done.stdout + done.stderr


def test_the_variables_of_main_are_restored_from_a_run_that_0_3_0_has_launched(tmp_path):
    """That release wrote the checkpoint with `STOP_AT=3 outlast launch counts_in_main.py --run-dir run --groups 1`."""
    shutil.copytree(DATA_DIR / "launched_run", tmp_path / "run")
    done = outlast("launch", COUNTS_IN_MAIN, "--run-dir=run", "--groups=1", "--allow-change=torch", cwd=tmp_path)
    assert done.returncode == EXIT_OK and "resumed from step 3" in done.stdout, done.stdout + done.stderr
    assert "total 6" in done.stdout and "warning" not in done.stdout
