"""`step.map` on real groups: the items are divided, and faults change no bit."""

import os

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files

SCRIPT = PROGRAMS_DIR / "mapping_loop.py"


def launch(directory, *cases, groups=3, ranks=1, faults=(), flags=()):
    for fault in faults:
        (directory / fault).touch()
    options = [f"--groups={groups}", f"--ranks-per-group={ranks}", "--fault_tolerance.detection=0.3", "--run-dir=run"]
    done = outlast("launch", SCRIPT, *options, *EXACT, *flags, "--", *cases, cwd=directory, OUTLAST_TEST_SLOW="1")
    return done.returncode, done.stdout + done.stderr


def alone(directory, *cases):
    code = Forked([str(SCRIPT), *cases], directory / "out", None, os.environ, directory).wait(120)
    return code, (directory / "out").read_text()


def digest(directory):
    return checkpoint_files.done_marker(directory / "run")["digest"]


def computed(directory, step):
    """Return the (item, group) pairs that were computed to their end in a step."""
    rows = [[*map(int, line.split())] for line in (directory / "computed").read_text().splitlines()]
    return [(item, group) for at, item, group in rows if at == step]


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    """The final digest of a single process."""
    directory = tmp_path_factory.mktemp("alone")
    code, out = alone(directory)
    assert code == 0, out
    return digest(directory)


@pytest.mark.timing
def test_groups_divide_the_items_and_a_kill_costs_only_unfinished_ones(tmp_path, expected):
    code, out = launch(tmp_path, faults=["kill.3.0"], flags=["--fault_tolerance.min_replica_size=3"])
    assert code == 0 and digest(tmp_path) == expected, out
    assert not (tmp_path / "kill.3.0").exists()
    items, groups = zip(*computed(tmp_path, 2), strict=True)
    assert sorted(items) == [*range(12)] and {*groups} == {0, 1, 2}
    assert audit(read_events(tmp_path / "run")).broken == ()


def test_results_that_are_not_reproducible_must_be_declared(tmp_path):
    code, out = alone(tmp_path, "undeclared")
    assert code == 2 and "reproducible=False" in out and "Traceback" not in out, out


@pytest.mark.parametrize("groups", [0, *in_full(2)])
def test_an_item_that_raises_loses_no_step(tmp_path, expected, groups):
    (tmp_path / "broken").touch()
    code, out = launch(tmp_path, "raises", groups=groups) if groups else alone(tmp_path, "raises")
    assert code and "the reward has no tests" in out and "item 3 of step.map in step 5" in out, out
    assert checkpoint_files.checkpoint_steps(tmp_path / "run") == [4]
    (tmp_path / "broken").unlink()
    code, out = alone(tmp_path, "raises")
    assert code == 0 and "resumed from step 4" in out and digest(tmp_path) == expected, out
