"""`step.map` on real groups: the items are divided, and faults change no bit."""

from collections import Counter

import pytest
from cases import in_full
from forked import outlast

from outlast.audit import audit
from outlast.core.events import read_events
from tests.system.programs.api.steps.test_map_on_groups import alone, computed, digest, launch
from tests.system.programs.api.steps.test_map_on_groups import expected as expected


@pytest.mark.timing
def test_the_results_of_a_killed_group_are_kept(tmp_path, expected):
    code, out = launch(tmp_path, "slow_heal", faults=["kill.3.1"])
    assert code == 0 and digest(tmp_path) == expected, out
    items, groups = zip(*computed(tmp_path, 3), strict=True)
    assert sorted(items) == [*range(12)] and Counter(groups)[1] == 1
    heals = [e for e in read_events(tmp_path / "run") if e["kind"] == "heal" and e["replayed"]]
    assert heals and len(computed(tmp_path, heals[-1]["step"])) == 12, "a replayed step takes its peers' results"


@pytest.mark.timing
@pytest.mark.parametrize("group", [0, *in_full(2)])
def test_a_paused_group_loses_its_item_to_the_others(tmp_path, expected, group):
    code, out = launch(tmp_path, faults=[f"pause.3.{group}"])
    assert code == 0 and digest(tmp_path) == expected, out
    assert 10 <= sum(by != group for _, by in computed(tmp_path, 3)) <= 14


@pytest.mark.timing
@pytest.mark.parametrize("cases", [(), *in_full(("sharded",))])
def test_the_number_of_ranks_changes_no_bit(tmp_path, expected, cases):
    code, out = launch(tmp_path, *cases, groups=2, ranks=2, faults=["kill.3.0"])
    assert code == 0 and digest(tmp_path) == expected, out


@pytest.mark.timing
def test_results_of_hundreds_of_megabytes_arrive(tmp_path):
    code, out = launch(tmp_path, "large", groups=2, faults=["kill.3.0"])
    assert code == 0 and audit(read_events(tmp_path / "run")).broken == (), out


@pytest.mark.timing
def test_groups_stay_equal_with_results_that_are_not_reproducible(tmp_path):
    code, out = launch(tmp_path, "external", faults=["kill.2.0", "pause.5.1", "kill.7.2"])
    assert code == 0 and "isn't reproducible" in out, out
    report = outlast("audit", tmp_path / "run")
    assert report.returncode == 0 and "results from outside" in report.stdout, report.stdout
    assert alone(tmp_path, "external")[0] == 0, "a finished run doesn't recompute its first step"


def test_groups_with_different_items_never_commit_together(tmp_path):
    _, out = launch(tmp_path, "own_items", groups=2)
    assert "step.map returned other results" in out, out
    assert all(len(e["by"]) == 1 for e in read_events(tmp_path / "run") if e["kind"] == "commit")
