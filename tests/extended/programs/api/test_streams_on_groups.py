"""Groups that train on a stream use every sample once per epoch, and are bitwise identical under real kills."""

import os

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK, EXIT_REFUSED

SCRIPT = PROGRAMS_DIR / "stream_program.py"
pytestmark = pytest.mark.timing


def launch(directory, name, *options, **env):
    flags = ["--groups=2", *EXACT, "--run-dir=run", "--fault_tolerance.detection=0.5", *options]
    done = outlast("launch", SCRIPT, *flags, "--", name, cwd=directory, STRUCK=str(directory), **env)
    return done.returncode, done.stdout + done.stderr


def assert_matches_one_process(directory, name, code, out):
    assert code == EXIT_OK and "uses: [2.0]" in out and "replays the stream" not in out, out
    assert outlast("audit", directory / "run").returncode == EXIT_OK
    (alone := directory / "alone").mkdir()
    assert Forked([str(SCRIPT), name], alone / "out.txt", None, os.environ, alone).wait(120.0) == EXIT_OK
    assert len({checkpoint_files.done_marker(folder / "run")["digest"] for folder in (directory, alone)}) == 1


@pytest.mark.parametrize("name", [*in_full("replayed", "workers", "shuffled"), "shards"])
def test_every_sample_is_used_once_through_kills(tmp_path, name):
    faults = "0:8:update 1:20:update 0:30:update"
    code, out = launch(tmp_path, name, "--fault_tolerance.min_replica_size=2", MOMENTS=faults)
    assert_matches_one_process(tmp_path, name, code, out)
    assert {file.name for file in tmp_path.glob("*:*")} == {*faults.split()}


def test_the_other_group_trains_on_during_a_long_replay(tmp_path):
    code, out = launch(tmp_path, "slow", MOMENTS="1:3:update", PACE="1.5")
    assert_matches_one_process(tmp_path, "slow", code, out)
    assert (tmp_path / "overtaken").exists() and "hung" not in out


def test_groups_that_read_different_batches_stop_with_one_line(tmp_path):
    code, out = launch(tmp_path, "unseeded", "--fault_tolerance.min_replica_size=2")
    assert code == EXIT_REFUSED and "differs between groups or ranks" in out and "Traceback" not in out, out
