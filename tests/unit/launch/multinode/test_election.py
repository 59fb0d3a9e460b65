"""The lighthouse election: its decisions, and generated schedules on slow and throttled stores, in virtual time."""

import random

import pytest
from cases import by_check
from simulated_election import Host, Simulation

from outlast.launch.multinode.election import (
    CUT_OFF_S,
    HUNG_S,
    PARTITION_TIMEOUT_S,
    UNRESPONSIVE_S,
    Complaint,
    LighthouseRecord,
    Observation,
    decide_action,
    should_hand_over,
)
from outlast.utils.files.owner_death import Silence

SECOND = LighthouseRecord(2, "10.0.0.1", 9)
LOST = Observation(UNRESPONSIVE_S + 1, launcher=Silence(0.0, UNRESPONSIVE_S))
CUT_OFF = Observation(UNRESPONSIVE_S + 1, num_heartbeats=3)
seeds = pytest.mark.parametrize("seed", range(by_check(4, full=200)))


@pytest.mark.parametrize(
    "published, serving, seen, action",
    [
        (None, 0, Observation(), "take"),
        (LighthouseRecord(1, "", 0), 0, Observation(), "take"),
        (SECOND, 0, Observation(), "follow"),
        (SECOND, 1, Observation(), "follow"),
        (SECOND, 0, Observation(1.0), "wait"),
        (SECOND, 0, LOST, "take"),
        (SECOND, 2, LOST, "follow"),
        (SECOND, 0, Observation(HUNG_S - 1, is_listening=True, launcher=Silence(0.0, HUNG_S - 1)), "wait"),
        (SECOND, 0, Observation(HUNG_S + 1, is_listening=True, launcher=Silence(0.0, HUNG_S + 1)), "take"),
    ],
)
def test_launcher_follows_waits_or_takes_over(published, serving, seen, action) -> None:
    assert decide_action(published, serving, seen).action == action


@pytest.mark.parametrize(
    "seen, has_older, action", [(CUT_OFF, True, "keep"), (CUT_OFF, False, "take"), (LOST, True, "take")]
)
def test_an_older_lighthouse_is_kept_only_while_the_newest_lives(seen, has_older, action) -> None:
    """Otherwise two sides with older lighthouses would never meet again."""
    decision = decide_action(SECOND, 0, seen, has_older=has_older)
    assert decision.action == action and decision.is_partition == (seen is CUT_OFF)


@pytest.mark.parametrize("allows_partitions", [False, True])
def test_a_new_host_with_the_same_public_address_takes_only_a_lighthouse_that_is_long_silent(allows_partitions) -> None:
    long_lost = Observation(60.0, launcher=Silence(0.0, PARTITION_TIMEOUT_S + 1))
    actions = [
        decide_action(SECOND, 0, seen, allows_partitions=allows_partitions, is_new_neighbor=True).action
        for seen in (LOST, CUT_OFF, long_lost)
    ]
    assert actions == ["wait", "keep", "take"]


@pytest.mark.parametrize(
    ("is_member", "silent_s", "reaches", "num_served", "moves"),
    [
        (True, CUT_OFF_S + 1, ["b"], 1, True),
        (True, CUT_OFF_S + 1, ["b", "c"], 2, True),
        (True, CUT_OFF_S + 1, ["b"], 2, False),
        (True, CUT_OFF_S + 1, [], 0, False),
        (True, CUT_OFF_S - 1, ["b"], 1, False),
        (False, CUT_OFF_S + 1, ["b"], 1, False),
    ],
)
def test_the_lighthouse_moves_only_to_where_more_members_reach_it(is_member, silent_s, reaches, num_served, moves):
    complaint = Complaint("a", is_member=is_member, silent_s=silent_s, reaches=reaches)
    assert bool(should_hand_over(complaint, num_served)) == moves


@seeds
def test_a_host_that_knows_of_a_partition_waits_through_slow_writes_and_outages(seed: int) -> None:
    sim = Simulation(seed, Host(0), cut_off := Host(20, side=1))
    sim.latency_s = sim.rng.choice([0.02, 0.1, 1.0, 2.0])
    sim.stalls = [(60, 2.5), (70, sim.rng.uniform(2, 20))]
    sim.outage = (100, 100 + sim.rng.uniform(1, 50))
    sim.run(160)
    (warning,) = cut_off.messages
    assert sim.servers() == [0] and "network partition" in warning


@seeds
def test_a_host_that_arrives_during_a_slow_write_loses_the_lighthouse_again(seed: int) -> None:
    sim = Simulation(seed, first := Host(0), peer := Host(3), Host(12, side=1))
    sim.stalls = [(10, sim.rng.uniform(9, 20))]
    sim.run(70)
    assert sim.servers() == [0, 2] and sim.servers(after=45) == [0]
    assert peer.launcher.lighthouse == first.launcher.lighthouse


@seeds
@pytest.mark.parametrize("starts_at", [3, 12], ids=["survivor", "replacement"])
def test_a_lost_host_is_replaced_within_seconds(seed: int, starts_at: float) -> None:
    dies_at = random.Random(seed).uniform(10, 12)
    Simulation(seed, Host(0, dies_at=dies_at), second := Host(starts_at)).run(20)
    assert second.serves_at[0] < max(dies_at, starts_at) + UNRESPONSIVE_S + 2.5


@seeds
def test_a_host_that_is_lost_during_a_partition_is_replaced_too(seed: int) -> None:
    Simulation(seed, Host(0, dies_at=20), second := Host(3, side=1)).run(60)
    assert second.serves_at[0] == pytest.approx(20 + PARTITION_TIMEOUT_S, abs=6)


@seeds
def test_any_schedule_ends_with_one_lighthouse(seed: int) -> None:
    rng = random.Random(seed)
    hosts = [Host(rng.choice([0, rng.uniform(0, 40)]), rng.randrange(3)) for _ in range(rng.randint(2, 4))]
    for host in rng.sample(hosts, rng.randrange(len(hosts))):
        host.dies_at = host.starts_at + rng.uniform(0, 30)
    sim = Simulation(seed, *hosts)
    sim.latency_s, sim.split_at = rng.choice([0.02, 0.2, 0.5, 1.5]), rng.choice([0, rng.uniform(0, 50)])
    sim.stalls = sorted((rng.uniform(0, 60), rng.uniform(2, 20)) for _ in range(rng.randrange(5)))
    sim.run(240)
    assert len(sim.servers(after=200)) == 1, [host.messages for host in hosts]
