"""The lease of a stored run. Each call of `poll` is one interval, and a launcher that isn't polled is lost."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest
from cases import by_check

from outlast.config.context.placement import Local, SharedDirectory, SharedStore, StandaloneLighthouse
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.multinode.store_lease import EXPIRY_READS, StoreLease, pool_name


@pytest.fixture
def messages() -> list[str]:
    return []


@pytest.fixture
def launch(tmp_path: Path, messages: list[str]) -> Callable[..., StoreLease]:
    def start(pool: str = "", is_accepted: bool = True) -> StoreLease:
        lease = StoreLease(lambda: str(tmp_path), pool, messages.append)
        if is_accepted:
            lease.accept()
        lease.poll()
        return lease

    return start


def waiting_after(intervals: int, *leases: StoreLease) -> list[bool]:
    for lease in leases * intervals:
        lease.poll()
    return [bool(lease.conflict) for lease in leases]


def test_the_replacement_of_a_lost_host_never_waits(launch, messages) -> None:
    launch()
    replacement = launch()
    for _ in range(2 * EXPIRY_READS):
        assert waiting_after(1, replacement) == [False]
    assert not messages


def test_a_host_that_was_lost_while_its_replacement_loaded_is_not_waited_for(launch) -> None:
    first, replacement = launch(), launch(is_accepted=False)
    waiting_after(1, first, replacement)
    waiting_after(EXPIRY_READS, replacement)
    replacement.accept()
    assert not replacement.conflict


@pytest.mark.parametrize("pools", [("", ""), ("", "store"), ("store", ""), ("store", "lighthouse")])
def test_a_second_launch_waits_and_both_say_what_to_do(launch, messages, pools) -> None:
    first, second = map(launch, pools)
    for _ in range(2 * EXPIRY_READS):
        assert waiting_after(1, first, second) == [False, True]
    (warning,) = messages
    assert "--with-others" in warning and "--with-others" in second.conflict


def test_one_waiting_launch_continues_as_soon_as_the_first_has_ended(launch) -> None:
    first, *others = launch(), launch(), launch()
    assert waiting_after(1, first, *others) == [False, True, True]
    first.close()
    assert waiting_after(1, *others) == [False, True]


def test_a_paused_launch_waits_for_the_one_that_has_replaced_it(launch) -> None:
    first, second = launch(), launch()
    waiting_after(1, first, second)
    assert waiting_after(EXPIRY_READS - 1, second) == [True]
    assert waiting_after(1, second, first) == [False, True]


def test_a_pool_keeps_the_lease_when_its_holder_leaves(launch) -> None:
    holder, peer, other = launch("store"), launch("store"), launch()
    waiting_after(1, holder, peer, other)
    holder.close()
    for _ in range(2 * EXPIRY_READS):
        assert waiting_after(1, other, peer) == [True, False]


def test_a_launch_of_another_run_neither_writes_nor_waits(launch, tmp_path, messages) -> None:
    other = launch(is_accepted=False)
    assert not [*tmp_path.iterdir()]
    assert waiting_after(3, launch(), other) == [False, False] and not messages


@pytest.mark.parametrize("method", ["read", "publish"])
def test_an_outage_changes_nothing(launch, monkeypatch, method) -> None:
    def fail(*_: object) -> None:
        raise ConnectionError

    first, second = launch(), launch()
    waiting_after(1, first, second)
    with monkeypatch.context() as patch:
        patch.setattr(RemoteFS, method, fail)
        assert waiting_after(2 * EXPIRY_READS, first, second) == [False, True]
    assert waiting_after(2, second, first) == [True, False]


@pytest.mark.parametrize("seed", range(by_check(3, full=100)))
def test_after_any_pauses_exactly_one_pool_trains(launch, seed) -> None:
    rng = random.Random(seed)
    pools = rng.choices("abc", k=4)
    leases = [*map(launch, pools)]
    for _ in range(6):
        waiting_after(rng.randint(1, EXPIRY_READS + 2), rng.choice(leases))
    waiting = waiting_after(EXPIRY_READS + 3, *leases[1:])
    assert waiting in ([pool != winner for pool in pools[1:]] for winner in pools[1:])


def test_launchers_have_one_pool_name_if_they_find_each_other() -> None:
    assert not pool_name(Local(), "token")
    assert pool_name(SharedStore("a"), "token") == pool_name(SharedStore("b"), "token") != ""
    assert pool_name(StandaloneLighthouse("http://a"), "") == pool_name(Local(has_own_lighthouse=False), "") != ""
    assert pool_name(SharedDirectory(), "one directory") != pool_name(SharedDirectory(), "another")
