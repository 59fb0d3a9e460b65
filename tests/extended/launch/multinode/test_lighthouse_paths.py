"""Faults of the path between a pool's host and the lighthouse. Host 0 runs the first lighthouse."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import in_full
from hosts import ip
from nat import NatHosts
from runs import Shell, eventually, groups_of

from tests.extended.launch.multinode.test_addresses import wait_for_line
from tests.extended.launch.multinode.test_nat import COMMAND, MAPPED, Pool

NEW_ADDRESS = "198.18.0.99"
TIMEOUT_S = 120.0
TINY_MTU = 600
"""Heartbeats pass, but not even the small packets to which connections fall back."""


@pytest.fixture
def pool(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Pool]:
    """Yield three hosts, which are behind NAT unless the parameter is false."""
    with NatHosts(3, nat=getattr(request, "param", True)).made() as network:
        network.set_paths(mbit=50, rtt_ms=30)
        yield Pool(network, tmp_path)


def start(pool: Pool, count: int, *, is_rented: bool = True) -> list[Shell]:
    """Start some hosts, and wait until they train together."""
    hosts: list[Shell] = []
    line = f"{COMMAND} --fault_tolerance.detection=wan"
    for number in range(count):
        hosts.append(pool.start(number, line, pool.nat.rent(number) if is_rented else {}))
        wait_for_line(hosts[-1], f"lighthouse at {pool.nat.hosts[0]}:")
    wait_for_step_of(pool, *range(count))
    return hosts


def wait_for_step_of(pool: Pool, *numbers: int) -> None:
    """Wait until exactly these hosts commit a further step."""

    def has_committed(number: int) -> bool:
        commits = pool.events(number, "commit")
        return any(each["step"] > after and len(groups_of(each)) == len(numbers) for each in commits)

    after = max(map(pool.step, numbers)) + 2
    eventually(lambda: all(map(has_committed, numbers)), f"the hosts {numbers} train together", TIMEOUT_S)


def lighthouses(pool: Pool) -> list[int]:
    """Return how often each host has started a lighthouse."""
    return [sum(each["action"] == "start" for each in pool.events(number, "lighthouse")) for number in range(3)]


@pytest.mark.parametrize(("count", "victim"), [(2, 1), *in_full((3, 0))])
def test_a_host_returns_from_resets_with_the_same_process(pool: Pool, count: int, victim: int) -> None:
    start(pool, count)
    with pool.nat.resetting(victim):
        time.sleep(4)
    wait_for_step_of(pool, *range(count))
    assert not any(pool.events(number, "died") for number in range(count)) and lighthouses(pool) == [1, 0, 0]


@pytest.mark.parametrize(("count", "victim"), [(2, 1), *in_full((3, 0))])
def test_hosts_continue_with_small_packets(pool: Pool, count: int, victim: int) -> None:
    start(pool, count)
    pool.nat.set_link(victim, mtu=1400)
    wait_for_step_of(pool, *range(count))
    assert lighthouses(pool) == [1, 0, 0]


def test_a_host_whose_heartbeats_alone_pass_is_not_awaited_and_returns(pool: Pool) -> None:
    _, second = start(pool, 2)
    pool.nat.set_link(1, mtu=TINY_MTU)
    wait_for_step_of(pool, 0)
    wait_for_line(second, "answers no large message")
    pool.nat.set_link(1, mtu=1500)
    wait_for_step_of(pool, 0, 1)
    assert not pool.events(1, "died") and lighthouses(pool) == [1, 0, 0]


@pytest.mark.parametrize("mtu", [TINY_MTU, *in_full(0)])
def test_a_lighthouse_that_most_hosts_cannot_reach_moves_once(pool: Pool, mtu: int) -> None:
    first, *_ = start(pool, 3)
    pool.nat.set_link(0, mtu=mtu)
    wait_for_step_of(pool, 1, 2)
    wait_for_line(first, "2 hosts reach each other, but haven't reached this one")
    wait_for_line(first, "this host waits")
    pool.nat.set_link(0, mtu=1500)
    wait_for_step_of(pool, 0, 1, 2)
    assert sum(lighthouses(pool)) == 2


@pytest.mark.parametrize(("count", "victim"), [(2, 0), (2, 1), *in_full((3, 0))])
def test_a_host_advertises_its_new_public_address(pool: Pool, count: int, victim: int) -> None:
    hosts = start(pool, count)
    pool.nat.change_address(victim, NEW_ADDRESS)
    wait_for_line(hosts[victim], f"this host has the new address {NEW_ADDRESS}")
    eventually(lambda: len(pool.events(victim, "spawn")) == 2, "its group restarts")
    wait_for_step_of(pool, *range(count))
    assert [each["code"] for each in pool.events(victim, "died")] == [143]


@pytest.mark.parametrize("pool", [False], indirect=True)
@pytest.mark.parametrize("victim", [0, *in_full(1)])
def test_a_host_listens_on_its_new_private_address(pool: Pool, victim: int) -> None:
    hosts = start(pool, 2, is_rented=False)
    name = pool.nat.names[victim]
    ip("-n", name, "address", "flush", "dev", "eth0")
    ip("-n", name, "address", "add", f"10.{victim}.0.99/24", "dev", "eth0")
    ip("-n", name, "route", "add", "default", "via", f"10.{victim}.0.1")
    wait_for_line(hosts[victim], f"this host has the new address 10.{victim}.0.99")
    eventually(lambda: len(pool.events(victim, "spawn")) == 2, "its group restarts")
    wait_for_step_of(pool, 0, 1)


def test_a_host_whose_named_address_has_changed_says_so(pool: Pool) -> None:
    start(pool, 1)
    pool.nat.map_port(1, 41000, 30000)
    pool.nat.map_port(1, 41005, 30001)
    second = pool.start(1, f"{COMMAND} {MAPPED.format(pool.nat.hosts[1])}")
    wait_for_step_of(pool, 0, 1)
    pool.nat.change_address(1, NEW_ADDRESS)
    assert "public_address" in wait_for_line(second, f"at 198.18.0.2, and its calls come from {NEW_ADDRESS}")


def test_new_hosts_with_the_public_address_of_the_lighthouse_are_told_why_they_cannot_join(pool: Pool) -> None:
    (first,) = start(pool, 1)
    for number in (1, 2):
        pool.nat.change_address(number, pool.nat.hosts[0])
    with pool.nat.blocked(0, 1), pool.nat.blocked(0, 2):
        others = [pool.start(number, COMMAND, pool.nat.rent(number)) for number in (1, 2)]
        for host in (*others, first):
            assert "private network" in wait_for_line(host, "both hosts have the same public address")
        wait_for_step_of(pool, 0)
    assert lighthouses(pool) == [1, 0, 0]
