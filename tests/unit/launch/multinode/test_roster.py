"""The roster of groups that span hosts: its guarantees under any order of events, its decisions, and its file."""

import contextlib
import dataclasses
import itertools
import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.core.network.keys import JobKey
from outlast.errors import StorageError
from outlast.launch.multinode import roster as transitions
from outlast.launch.multinode.liveness import MIN_LOST_S, Liveness, LivenessMonitor, answers
from outlast.launch.multinode.roster import PEER_FAILED, Group, Host, HostExit, Layout, Roster
from outlast.launch.multinode.roster_file import KEPT_VERSIONS, RosterFile
from outlast.launch.multinode.shared_files import DirectoryFiles
from outlast.launch.replicas.restart_policy import MAX_FAILURES, FailureStreak, LaunchResult
from outlast.utils.files.owner_death import Silence

PAIRS = Layout(nodes=2, ranks=4, groups=2)
STOPPED = LaunchResult(143, "stopped")


def host(name: str, layout: Layout = PAIRS) -> Host:
    return Host(name, name, f"address of {name}", 1, layout)


def settle(roster: Roster) -> Roster:
    """Let every unplaced host declare itself ready and try to form a group, with a working network."""
    for each in roster.unplaced():
        roster = transitions.update_host(roster, each.id, store_port=7, endings=())
    for each in roster.hosts:
        roster = transitions.form_group(roster, each.id, {h.id for h in roster.hosts}, f"settled by {each.id}")
    return roster


def running(names: str) -> Roster:
    return settle(Roster(tuple(map(host, names))))


ACTIONS = st.tuples(st.sampled_from(["join", "ready", "form", "settle", "crash", "lose"]), st.sampled_from("abcdefg"))


@settings(max_examples=100, deadline=None)
@given(st.integers(2, 3), st.integers(1, 3), st.integers(0, 7), st.lists(ACTIONS, min_size=10, max_size=40))
def test_groups_are_disjoint_and_as_many_as_the_hosts_allow(
    nodes: int, groups: int, initial: int, actions: list[tuple[str, str]]
) -> None:
    layout = Layout(nodes, 2 * nodes, groups)
    roster = settle(Roster(tuple(host(name, layout) for name in "abcdefg"[:initial])))
    for number, (action, name) in enumerate(actions):
        before = roster
        if action == "join":
            roster = transitions.join(roster, host(name, layout))
        elif action == "ready" and not roster.group_of(name):
            roster = transitions.update_host(roster, name, store_port=7)
        elif action == "form":
            roster = transitions.form_group(roster, name, "abcdef", str(number))  # nobody reaches g
        elif action == "settle":
            roster = settle(roster)
        elif action == "crash":
            roster = transitions.report_exit(roster, HostExit(name, 0, 1))
        elif action == "lose":
            roster = transitions.remove(roster, name, "lost", witness="a")
        placed = [name for group in roster.groups for name in group.hosts]
        assert len(placed) == len({*placed}) == nodes * len(roster.groups)
        numbers = [group.number for group in roster.groups]
        assert len({*numbers}) == len(numbers) and all(0 <= n < groups for n in numbers)
        assert all(group in roster.groups for group in before.groups if name not in group.hosts), "others are untouched"
        assert not any(h.result for h in roster.hosts), "no failure ends the run"
        for group in before.groups:
            if not roster.group_of(group.hosts[0]):
                survivors = [h for h in roster.hosts if h.id in group.hosts]
                assert all(h.endings[-1].group.incarnation == group.incarnation for h in survivors)
                assert sum(h.endings[-1].is_reporter for h in survivors) == bool(survivors)
    assert Roster.from_dict(json.loads(json.dumps(dataclasses.asdict(roster)))) == roster

    for group in roster.groups:  # the faults stop, and the hosts of broken groups stop their ranks
        for name in group.hosts if group.exits else ():
            roster = transitions.report_exit(roster, HostExit(name, 0, -9, cause="peer"))
    roster = settle(roster)
    assert len(roster.groups) == min(groups, len(roster.hosts) // nodes)
    assert all(roster.host(name) and not group.exits for group in roster.groups for name in group.hosts)


def test_only_ready_and_reachable_hosts_with_one_layout_are_combined() -> None:
    roster = Roster((host("a"), host("b"), host("c", Layout(2, 2, 2)), host("d"), host("e")))
    for name in "acde":
        roster = transitions.update_host(roster, name, store_port=7)
    assert transitions.form_group(roster, "a", "bc", "x") == roster
    (group,) = transitions.form_group(roster, "e", "abc", "x").groups
    assert (group.hosts, group.address, group.port) == (("a", "e"), "address of a", 7)


def test_a_finished_group_dismisses_the_spare() -> None:
    roster = transitions.report_exit(running("abcde"), HostExit("a", 0, 0))
    assert not any(h.result for h in roster.hosts), "rank 0 may fail yet"
    roster = transitions.report_exit(roster, HostExit("b", 2, 0))
    assert {h.result for h in roster.hosts} == {LaunchResult(0, "finished")}
    assert len(settle(roster).groups) == 1, "no new group forms"


@pytest.mark.parametrize("order", ["abcd", "dbca", "acbd"])
def test_the_spare_is_dismissed_once_all_groups_are_stopped(order: str) -> None:
    roster = running("abcde")
    for name in order:
        roster = transitions.report_exit(roster, HostExit(name, 0, 143))
    for name in order:
        assert not any(h.result for h in roster.hosts)
        roster = transitions.remove(roster, name, "left", result=STOPPED)
    assert [h.result for h in roster.hosts] == [STOPPED]


def test_a_host_keeps_waiting_if_the_last_group_was_lost() -> None:
    roster = running("abcd")
    for name in "ab":
        roster = transitions.remove(transitions.report_exit(roster, HostExit(name, 0, 143)), name, "", result=STOPPED)
    roster = transitions.remove(transitions.report_exit(roster, HostExit("c", 0, 1)), "d", "lost")
    (last,) = roster.hosts
    assert not last.result and last.endings[0].lacks_hosts


def ended(*exits: HostExit) -> Group:
    return Group(0, "x", tuple(e.host for e in exits), "", 0, exits=exits)


def test_the_root_cause_does_not_depend_on_the_order_of_reports() -> None:
    by_priority = [
        HostExit("rejected", 7, 2),
        HostExit("lost", 6, -9, cause="lost"),
        HostExit("out of memory", 5, -9),
        HostExit("raised", 4, 1, "ValueError"),
        HostExit("victim", 3, 1, f"{PEER_FAILED}: connection closed"),
        HostExit("killed by its launcher", 2, -9, cause="peer"),
        HostExit("finished", 1, 0),
    ]
    for first, second in itertools.combinations(by_priority, 2):
        assert transitions.root_cause(ended(first, second)) == transitions.root_cause(ended(second, first)) == first


def test_only_the_failing_host_gives_up() -> None:
    group = ended(HostExit("good", 0, 1, PEER_FAILED), HostExit("bad", 2, 1, "CUDA error"))
    streak = FailureStreak(None, MAX_FAILURES, "without a commit")
    assert [transitions.after_ending(group, name, streak).outcome for name in group.hosts] == ["restart", "given up"]
    streak = FailureStreak(None, MAX_FAILURES + transitions.MAX_EJECTED_HOSTS, "without a commit")
    assert transitions.after_ending(group, "good", streak).outcome == "given up", "other hosts didn't help"
    lost = ended(HostExit("good", 0, 1), HostExit("bad", 2, -9, cause="lost"))
    assert transitions.after_ending(lost, "good", streak).restart_in_s == 0 and not transitions.counts_as_failure(lost)


@given(st.sets(st.sampled_from("abcdefg"), max_size=6))
def test_every_dead_host_is_probed_by_a_live_one(dead: set[str]) -> None:
    roster = running("abcdefg")
    watched = [{w.id for w in transitions.watched_hosts(roster, h.id, dead)} for h in roster.hosts if h.id not in dead]
    assert dead <= set[str]().union(*watched)


def test_a_host_is_lost_only_if_its_file_is_silent_too_while_the_observer_runs() -> None:
    cut_off = dead = Liveness()
    for second in range(5):
        cut_off, dead = cut_off.after_missed_probe(second, 1.0), dead.after_missed_probe(0, 1.0)
    assert cut_off.silence.duration == 0 and cut_off.unreachable_s > MIN_LOST_S
    assert dead.is_lost(MIN_LOST_S) and not dead.is_lost(dead.silence.duration)
    assert not Liveness(0.3, Silence(0, 0.3)).after_missed_probe(0, 600.0).is_lost(MIN_LOST_S)


def test_a_probe_recognizes_the_launcher(tmp_path: Path) -> None:
    key = JobKey.generate()
    with contextlib.closing(LivenessMonitor(DirectoryFiles(tmp_path), key, "a", "127.0.0.1")) as monitor:
        assert [answers(key, Host(name, "", "127.0.0.1", monitor.port, PAIRS)) for name in "ab"] == [True, False]


def test_no_concurrent_change_is_lost(tmp_path: Path) -> None:
    paused = RosterFile(DirectoryFiles(tmp_path))

    def add_hosts(writer: int) -> None:
        file = RosterFile(DirectoryFiles(tmp_path))
        file.update(partial(transitions.join, host=host(str(writer))))
        for port in range(1, KEPT_VERSIONS // 3):
            assert file.update(partial(transitions.update_host, host=str(writer), store_port=port))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add_hosts, range(4)))
    assert paused.update(partial(transitions.join, host=host("late")))
    assert [h.store_port for h in RosterFile(DirectoryFiles(tmp_path)).read().hosts] == [KEPT_VERSIONS // 3 - 1] * 4 + [
        0
    ]
    assert sum(bool(file.stat().st_size) for file in (tmp_path / "machines/roster").iterdir()) == KEPT_VERSIONS


def test_a_damaged_roster_is_reported(tmp_path: Path) -> None:
    file = RosterFile(DirectoryFiles(tmp_path))
    (tmp_path / "machines/roster").mkdir(parents=True)
    (tmp_path / "machines/roster/1").write_text('{"hosts": 3}')
    with pytest.raises(StorageError, match=r"roster/1 is damaged .*: stop all hosts, and delete"):
        file.read()


ONLY_GROUP = Layout(nodes=2, ranks=2, groups=1)


@pytest.mark.parametrize(("lost", "expected"), [("a", ("c", "b")), ("b", ("a", "c"))])
def test_the_survivor_of_the_only_group_keeps_its_place(lost: str, expected: tuple[str, str]) -> None:
    roster = settle(Roster(tuple(host(name, ONLY_GROUP) for name in "abc")))
    roster = transitions.remove(roster, lost, "lost")
    roster = transitions.report_exit(roster, HostExit("b" if lost == "a" else "a", 0, -9, cause="peer"))
    assert [group.hosts for group in settle(roster).groups] == [expected]


def test_a_spare_waits_for_the_hosts_of_the_only_group() -> None:
    roster = settle(Roster(tuple(host(name, ONLY_GROUP) for name in "abc")))
    for name in "ab":
        roster = transitions.report_exit(roster, HostExit(name, 0, 1))
    roster = transitions.update_host(roster, "a", store_port=7)
    assert not transitions.form_group(roster, "c", {"a", "b"}, "new").groups
    assert transitions.form_group(roster, "c", {"a"}, "new", unreachable={"b"}).groups[0].hosts == ("a", "c")


def test_the_host_with_the_newest_checkpoint_gets_rank_0() -> None:
    hosts = host("a", ONLY_GROUP), dataclasses.replace(host("b", ONLY_GROUP), step=8)
    assert settle(Roster(hosts)).groups[0].hosts == ("b", "a")
