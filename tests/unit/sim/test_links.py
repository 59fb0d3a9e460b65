"""The planner leaves out a host with a bad link, and takes it back, in simulated runs whose links change."""

import math
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

import pytest
from cases import by_check
from sim.faults import crash
from sim.links import BlockedPair, LinkChange, SimLinks
from sim.replica import LinkedReplica
from sim.runner import simulate
from sim.scenario import BUSY
from sim.world import World

from outlast.core.replication.protocol import planning
from outlast.core.replication.protocol.links.measurements import PayloadSizes
from tests.unit.sim.test_simulator import WORLDS

RATE = 1e7
"""A gradient takes 0.4 s on such a link, and a microbatch takes 1 s."""
SIZES = PayloadSizes(term_bytes=4_000_000, num_chunks=8, update_bytes=4_000_000, state_bytes=12_000_000, num_cached=4)


@dataclass
class Run:
    """When each step was first committed and by which groups, and each event with its time and its emitting group."""

    commits: dict[int, tuple[float, set[int]]] = field(default_factory=dict)
    events: list[tuple[float, int, str, Any]] = field(default_factory=list)
    counts: Any = None

    def step_s(self, from_s: float, until_s: float = math.inf) -> float:
        times = [at for at, _ in self.commits.values() if from_s < at < until_s]
        return (times[-1] - times[0]) / (len(times) - 1)

    def pauses(self, longer_than_s: float) -> list[float]:
        times = [at for at, _ in self.commits.values()]
        return [later - at for at, later in pairwise(times) if later - at > longer_than_s]

    def members(self, from_s: float, until_s: float = math.inf) -> list[set[int]]:
        """Return the distinct sets of groups that have committed steps in this time, in order."""
        groups = [members for at, members in self.commits.values() if from_s < at < until_s]
        return [members for i, members in enumerate(groups) if not i or members != groups[i - 1]]

    def fields_of(self, kind: str, group: int) -> list[Any]:
        return [fields for _, by, each, fields in self.events if (each, by) == (kind, group)]


def train(
    groups: int,
    shares: int,
    *changes: LinkChange,
    steps: int = 60,
    starts: dict[int, float] = {},  # noqa: B006
    kills: dict[int, float] = {},  # noqa: B006
    blocked: tuple[BlockedPair, ...] = (),
    has_statistics: bool = True,
    hosts: tuple[int, ...] = (),
    sizes: PayloadSizes = SIZES,
    **options: Any,
) -> Run:
    """Simulate a run with one microbatch in each share. `starts` delays some groups, and `kills` ends some for good."""
    run = Run()

    class Recording(World):
        def run(self) -> None:
            for group, at_s in kills.items():
                self.after(at_s, lambda group=group: crash(self, next(p for p in self.alive if p.group == group)))
            super().run()

        def launch_after(self, seconds: float, group: int) -> None:
            if self.now < kills.get(group, math.inf):
                super().launch_after(seconds + (0.0 if self.now else starts.get(group, 0.0)), group)

        def has_committed(self, process: Any, action: Any) -> None:
            super().has_committed(process, action)
            run.commits.setdefault(process.step, (self.now, {int(name[1]) for name in action.assignment}))

        def on_event(self, process: Any, kind: str, fields: Any) -> None:
            super().on_event(process, kind, fields)
            run.events.append((self.now, process.group, kind, fields))

    scenario: dict[str, Any] = {
        **WORLDS["calm"],
        "groups": groups,
        "min_groups": 1,
        "speed": (1.0,) * groups,
        "shares": shares,
        "other_shares": None,
        "per_term": 1,
        "num_microbatches": shares,
        "num_validation_microbatches": 0,
        "piece_s": None,
        "recheck": 0.0,
        "late_change_p": 0.0,
        "overflow_p": 0.0,
        "unfolded_p": 0.0,
        "microbatch_s": 1.0,
        "first_s": 0.0,
        "heal_s": 0.01,
        "save_s": 0.01,
        "save_every": 20,
        "steps": steps,
        "faults_end_s": 1000.0,
        "times": BUSY,
        "links": SimLinks(sizes, RATE, changes, blocked, has_statistics, hosts),
    }
    result = simulate(0, exact=False, world=Recording, replica_type=LinkedReplica, **scenario | options)
    assert result.violation is None
    assert len(run.commits) == steps
    run.counts = result.event_counts
    return run


def slow(group: int, at_s: float = 0.0, up: float = 0.1, down: float = 0.1) -> LinkChange:
    return LinkChange(at_s, group, up * RATE, down * RATE)


def test_equal_hosts_all_take_part_with_equal_parts() -> None:
    run = train(4, 4, steps=25)
    assert run.members(0) == [{0, 1, 2, 3}]
    assert not run.counts["left_out"] and not run.counts["unequal parts"] and not run.counts["probe"]


@pytest.mark.parametrize("group", [0, 3])
@pytest.mark.parametrize(("up", "down"), [(0.1, 0.1), (0.1, 1.0), (1.0, 0.1)])
def test_a_slow_host_is_left_out_once(group: int, up: float, down: float) -> None:
    run = train(4, 4, slow(group, 0.0, up, down), steps=40)
    assert run.members(0) == [{0, 1, 2, 3}, {0, 1, 2, 3} - {group}]
    assert run.step_s(40) < 1.05 * train(3, 4, steps=20).step_s(10)
    leader = min(run.members(40)[0])
    (own,), (leaders,) = run.fields_of("left_out", group), run.fields_of("left_out", leader)
    assert own == leaders and own["step_with_s"] > 1.1 * own["step_s"]
    assert min(own["send_rate"], own["receive_rate"]) == pytest.approx(0.1 * RATE, rel=0.2)


def test_one_very_long_exchange_is_enough_to_leave_a_host_out() -> None:
    run = train(3, 3, slow(1, 20.0, up=0.005, down=0.005), steps=25)
    assert run.members(0) == [{0, 1, 2}, {0, 2}] and len(run.pauses(60.0)) == 1


def test_two_slow_hosts_are_both_left_out() -> None:
    assert train(5, 5, slow(1), slow(3), steps=30).members(40) == [{0, 2, 4}]


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [((0, 0, 0, 3, 3, 3), {0, 1, 2}), ((0, 1, 1, 1), {1, 2, 3}), ((0, 0, 0, 3), {0, 1, 2})],
)
def test_the_groups_of_a_host_share_its_link(hosts: tuple[int, ...], expected: set[int]) -> None:
    run = train(len(hosts), 6, slow(hosts[-1], up=0.05, down=0.05), hosts=hosts, steps=20)
    assert run.members(0) == [set(range(len(hosts))), expected]


def test_the_groups_of_a_host_return_when_its_link_recovers() -> None:
    run = train(4, 4, slow(2, up=0.05, down=0.05), slow(2, 120.0, 2.0, 2.0), hosts=(0, 0, 2, 2), steps=100)
    assert {0, 1} in run.members(0) and run.members(0)[-1] == {0, 1, 2, 3}


def test_a_somewhat_slow_host_stays_and_gets_a_smaller_part() -> None:
    run = train(4, 4, slow(2, up=0.4, down=0.4), steps=40)
    assert run.members(0) == [{0, 1, 2, 3}] and run.counts["unequal parts"]
    assert run.step_s(25) < 0.9 * run.step_s(0, 12)


def test_a_host_returns_when_its_link_recovers() -> None:
    run = train(3, 3, slow(1, 20.0), slow(1, 100.0, 1.0, 1.0), steps=80)
    assert run.members(0) == [{0, 1, 2}, {0, 2}, {0, 1, 2}]
    assert run.members(135) == [{0, 1, 2}]
    assert len(run.fields_of("taken_back", 0)) == len(run.fields_of("taken_back", 1)) == 1


def test_a_short_disturbance_leaves_nobody_out() -> None:
    assert train(3, 3, slow(1, 20.0), slow(1, 24.0, 1.0, 1.0), steps=30).members(0) == [{0, 1, 2}]


def test_a_link_that_keeps_changing_is_tried_less_and_less() -> None:
    changes = [slow(1, 30.0 * i, *[0.1 if i % 2 else 1.0] * 2) for i in range(20)]
    assert len(train(3, 3, *changes, steps=200).fields_of("taken_back", 1)) <= 4


def test_missing_statistics_leave_nobody_out() -> None:
    assert train(3, 3, slow(1), steps=12, has_statistics=False).members(0) == [{0, 1, 2}]


def test_the_minimum_number_of_groups_takes_precedence() -> None:
    assert train(3, 3, slow(1), steps=12, min_groups=3).members(0) == [{0, 1, 2}]


def test_a_spare_that_cant_keep_up_waits_without_copying_the_state() -> None:
    run = train(2, 1, slow(1), starts={1: 15.0})
    assert run.members(0) == [{0}] and not run.counts["heal"]
    assert run.step_s(15) < 1.05 * train(1, 1).step_s(0)


def test_a_spare_that_only_sends_slowly_never_gets_work() -> None:
    sizes = PayloadSizes(500_000, 1, update_bytes=500_000, state_bytes=1_500_000, num_cached=4)
    run = train(2, 1, slow(1, up=0.01, down=1.0), starts={1: 15.0}, sizes=sizes)
    assert run.members(0) == [{0}] and run.fields_of("left_out", 1)[0]["follows"]


def test_the_leader_stays_if_equal_hosts_are_better_off_alone() -> None:
    run = train(3, 3, *(slow(group) for group in range(3)), steps=20)
    assert run.members(0) == [{0, 1, 2}, {0}]


def test_a_spare_follows_in_the_background_and_takes_over_from_a_recent_step() -> None:
    run = train(2, 1, steps=100, starts={1: 15.0}, kills={0: 80.0}, save_every=1000, sizes=replace(SIZES, num_chunks=1))
    assert run.members(0) == [{0}, {1}]
    assert run.step_s(15, 80) < 1.05 * train(1, 1).step_s(0)
    assert sum(heal["copied"] for heal in run.fields_of("heal", 1)) == 1
    assert not run.pauses(5.0), "it has repeated no more than a step or two"
    assert [each["takes_over"] for each in run.fields_of("taken_back", 1)] == [True]


def test_a_waiting_host_takes_over_from_the_newest_checkpoint() -> None:
    run = train(2, 1, slow(1), steps=45, starts={1: 15.0}, kills={0: 35.0})
    assert run.members(0) == [{0}, {1}]
    assert run.counts["unit"] < 45 + 20


def test_hosts_that_arrive_later_replace_a_slow_one_that_has_the_state() -> None:
    run = train(3, 4, slow(0, up=0.05, down=0.05), steps=90, starts={1: 20.0, 2: 30.0})
    assert run.members(0)[-1] == {1, 2}


@pytest.mark.parametrize("groups", [2, 3])
def test_a_pair_that_cant_connect_stops_the_others_once(groups: int) -> None:
    pair = BlockedPair(frozenset({groups - 2, groups - 1}), from_s=10.0, until_s=100.0)
    run = train(groups, groups, blocked=(pair,), steps=70)
    everyone = set(range(groups))
    assert run.members(0) == [everyone, everyone - {groups - 1}, everyone]
    assert len(run.pauses(3.5)) <= 1 and not run.pauses(15.0)


@pytest.mark.parametrize(("pairs", "expected"), [([{0, 1}], {0, 2}), ([{0, 1}, {0, 2}], {1, 2})])
def test_a_slow_host_replaces_one_of_a_pair_if_the_minimum_needs_it(pairs: list[set[int]], expected: set[int]) -> None:
    blocked = tuple(BlockedPair(frozenset(pair), from_s=90.0) for pair in pairs)
    run = train(3, 3, slow(2), blocked=blocked, min_groups=2, steps=50)
    assert run.members(0) == [{0, 1, 2}, {0, 1}, expected]


def test_a_new_host_that_cant_reach_a_member_stops_nobody() -> None:
    run = train(3, 3, blocked=(BlockedPair(frozenset({1, 2})),), starts={2: 20.0}, steps=40)
    assert run.members(0) == [{0, 1}]
    assert not run.counts["retry"] and not run.counts["heal"]


def count_copies_of_a_joiner() -> int:
    """Return how often a host copies the state, whose link is worth having although updates arrive faster."""
    sizes = PayloadSizes(1_000_000, 8, update_bytes=30_000_000, state_bytes=90_000_000, num_cached=2)
    run = train(2, 2, starts={1: 15.0}, sizes=sizes, steps=50)
    assert run.members(0) == [{0}, {0, 1}]
    return sum(heal["copied"] for heal in run.fields_of("heal", 1))


def test_a_joiner_makes_no_pass_that_cant_converge(monkeypatch: pytest.MonkeyPatch) -> None:
    assert count_copies_of_a_joiner() == 1
    monkeypatch.setattr(planning, "can_catch_up", lambda *args, **kwargs: True)
    assert count_copies_of_a_joiner() > 2


@pytest.mark.parametrize("exact", [False, True])
def test_changing_links_keep_the_invariants_under_faults(exact: bool) -> None:
    seeds = range(by_check(4, release=60, full=1000))
    results = [simulate(seed, exact, replica_type=LinkedReplica) for seed in seeds]
    assert not [result for result in results if result.violation]
    assert any(result.event_counts["left_out"] for result in results)
