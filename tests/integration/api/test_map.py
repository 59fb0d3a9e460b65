"""`step.map` on real groups: the items are divided, and faults change no bit."""

import os
from collections import Counter

import pytest
from forked import Forked, outlast
from paths import SUPPORT

from outlast.audit import audit
from outlast.events import read_events
from outlast.state.storage import checkpoint_files

SCRIPT = SUPPORT / "mapping_loop.py"


def launch(directory, *cases, groups=3, ranks=1, faults=(), flags=()):
    for fault in faults:
        (directory / fault).touch()
    options = [f"--groups={groups}", f"--ranks-per-group={ranks}", "--fault_tolerance.detection=0.3", "--run-dir=run"]
    done = outlast("launch", SCRIPT, *options, *flags, "--", *cases, cwd=directory, OUTLAST_TEST_SLOW="1")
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


@pytest.mark.full
@pytest.mark.timing
def test_the_results_of_a_killed_group_are_kept(tmp_path, expected):
    code, out = launch(tmp_path, "slow_heal", faults=["kill.3.1"])
    assert code == 0 and digest(tmp_path) == expected, out
    items, groups = zip(*computed(tmp_path, 3), strict=True)
    assert sorted(items) == [*range(12)] and Counter(groups)[1] == 1
    heals = [e for e in read_events(tmp_path / "run") if e["kind"] == "heal" and e["replayed"]]
    assert heals and len(computed(tmp_path, heals[-1]["step"])) == 12, "a replayed step takes its peers' results"


@pytest.mark.full
@pytest.mark.timing
@pytest.mark.parametrize("group", [0, 2])
def test_a_paused_group_loses_its_item_to_the_others(tmp_path, expected, group):
    code, out = launch(tmp_path, faults=[f"pause.3.{group}"])
    assert code == 0 and digest(tmp_path) == expected, out
    assert 10 <= sum(by != group for _, by in computed(tmp_path, 3)) <= 14


@pytest.mark.full
@pytest.mark.timing
@pytest.mark.parametrize("cases", [(), ("sharded",)])
def test_the_number_of_ranks_changes_no_bit(tmp_path, expected, cases):
    code, out = launch(tmp_path, *cases, groups=2, ranks=2, faults=["kill.3.0"])
    assert code == 0 and digest(tmp_path) == expected, out


@pytest.mark.full
@pytest.mark.timing
def test_results_of_hundreds_of_megabytes_arrive(tmp_path):
    code, out = launch(tmp_path, "large", groups=2, faults=["kill.3.0"])
    assert code == 0 and audit(read_events(tmp_path / "run")).broken == (), out


@pytest.mark.full
@pytest.mark.timing
def test_groups_stay_equal_with_results_that_are_not_reproducible(tmp_path):
    code, out = launch(tmp_path, "external", faults=["kill.2.0", "pause.5.1", "kill.7.2"])
    assert code == 0 and "isn't reproducible" in out, out
    report = outlast("audit", tmp_path / "run")
    assert report.returncode == 0 and "results from outside" in report.stdout, report.stdout
    assert alone(tmp_path, "external")[0] == 0, "a finished run doesn't recompute its first step"


def test_results_that_are_not_reproducible_must_be_declared(tmp_path):
    code, out = alone(tmp_path, "undeclared")
    assert code == 2 and "reproducible=False" in out and "Traceback" not in out, out


@pytest.mark.full
def test_groups_with_different_items_never_commit_together(tmp_path):
    _, out = launch(tmp_path, "own_items", groups=2)
    assert "step.map returned other results" in out, out
    assert all(len(e["by"]) == 1 for e in read_events(tmp_path / "run") if e["kind"] == "commit")


@pytest.mark.parametrize("groups", [0, pytest.param(2, marks=pytest.mark.full)])
def test_an_item_that_raises_loses_no_step(tmp_path, expected, groups):
    (tmp_path / "broken").touch()
    code, out = launch(tmp_path, "raises", groups=groups) if groups else alone(tmp_path, "raises")
    assert code and "the reward has no tests" in out and "item 3 of step.map in step 5" in out, out
    assert checkpoint_files.checkpoint_steps(tmp_path / "run") == [4]
    (tmp_path / "broken").unlink()
    code, out = alone(tmp_path, "raises")
    assert code == 0 and "resumed from step 4" in out and digest(tmp_path) == expected, out
