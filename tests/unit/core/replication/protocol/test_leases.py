"""The lease table of semi-synchronous training commits each unit exactly once and terminates, despite failures."""

import json
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from outlast.core.replication.protocol.leases import LeaseTable

tables = st.builds(
    LeaseTable,
    total=st.integers(1, 200),
    microbatches_per_step=st.integers(1, 4),
    groups=st.integers(1, 4),
    round_steps=st.integers(1, 5),
    closing=st.integers(0, 3),
)
histories = st.lists(st.lists(st.integers(0, 6), min_size=1, max_size=6), max_size=20)
"""For each round, the inner steps that each participating group completed before the commit. 0 means it died."""


def replay(table: LeaseTable, history: Sequence[Sequence[int]]) -> tuple[list[int], list[LeaseTable]]:
    """Return all committed units, and the lease table before and after each round."""
    committed: list[int] = []
    tables = [table]
    for steps in history:
        leases = table.assign({}, names := [f"g{i}:{i}" for i in range(len(steps))])
        done = {
            p
            for name, n in zip(names, steps, strict=True)
            for p in sorted(leases[name])[: n * table.microbatches_per_step]
        }
        committed += table.microbatches_at(sorted(done))
        table = table.commit(done)
        tables.append(table)
    return committed, tables


@given(tables, histories, st.integers(1, 5))
def test_each_unit_is_committed_once_and_the_run_ends(first: LeaseTable, history: list[list[int]], alive: int) -> None:
    """After any history, the run needs only the rounds for the remaining units plus the closing rounds."""
    before, (*_, table) = replay(first, history)
    assert table.committed == len(before) == len(set(before))
    left = table.total - table.committed
    round_units = min(alive, table.groups) * table.round_steps * table.microbatches_per_step
    rounds = -(-left // round_units) + max(0, table.closing - table.closed)
    after, tables = replay(table, [[table.round_steps] * alive] * rounds)
    assert [one.done for one in tables[:-1]] == [False] * rounds and tables[-1].done
    assert sorted(before + after) == list(range(table.total))


@given(tables, histories, st.sets(st.sampled_from("abcdef"), min_size=1))
def test_leases_are_disjoint_and_no_larger_than_needed(
    first: LeaseTable, history: list[list[int]], present: set[str]
) -> None:
    table = replay(first, history)[1][-1]
    leases = table.assign({}, list(present))
    assert list(leases) == sorted(present), "the same on all groups"
    left = min(table.total - table.committed, table.size)
    steps = min(table.round_steps, -(-left // (table.microbatches_per_step * len(present))))
    sizes = [len(lease) for lease in leases.values()]
    assert sorted(p for lease in leases.values() for p in lease) == list(range(sum(sizes)))
    assert sum(sizes) == min(left, steps * table.microbatches_per_step * len(present))
    assert all(a == steps * table.microbatches_per_step or b == 0 for a, b in pairwise(sizes)), (
        "full, then partial, then empty"
    )


@given(tables, histories, st.dictionaries(st.sampled_from("abcdef"), st.integers(0, 10**6), min_size=1))
def test_a_straggler_does_not_slow_down_a_round(
    first: LeaseTable, history: list[list[int]], paces: dict[str, int]
) -> None:
    """All groups finish at about the same time, and the fastest makes as many steps as among equal peers."""
    table = replay(first, history)[1][-1]
    leases = table.assign({}, list(paces), paces)
    taken = [p for lease in leases.values() for p in lease]
    assert sorted(taken) == list(range(len(taken)))
    assert bool(taken) == bool(table.left), "the run must make progress"
    steps = {name: -(-len(lease) // table.microbatches_per_step) for name, lease in leases.items()}
    max_steps = min(table.round_steps, -(-min(table.left, table.size) // (table.microbatches_per_step * len(paces))))
    round_time = max_steps * min((pace for pace in paces.values() if pace), default=0)
    for name, pace in paces.items():
        assert steps[name] * pace <= 1.5 * round_time, "the others wait for half a round at most"
        assert steps[name] <= (max_steps if pace else 1), "a group with an unknown pace makes one step"
    known = [pace for pace in paces.values() if pace]
    if known and len(paces) <= table.groups and table.left >= table.size:
        assert steps[next(name for name in paces if paces[name] == min(known))] == max_steps


@given(tables, histories, st.lists(st.integers(0, 20), min_size=2, max_size=2))
def test_a_retry_leases_only_the_completed_work(first: LeaseTable, history: list[list[int]], done: list[int]) -> None:
    """One of three groups has left, another has joined, and two hold part of their leases."""
    table = replay(first, history)[1][-1]
    leases = table.assign({}, ["a", "b", "c"])
    held = {name: frozenset(sorted(leases[name])[:n]) for name, n in zip("ab", done, strict=True)}
    again = table.assign({name: places for name, places in held.items() if places}, ["a", "b", "d"])
    if any(held.values()):
        assert again == {**held, "d": frozenset()}
    else:
        assert again == {new: leases[old] for new, old in zip("abd", "abc", strict=True)}


@given(tables, histories)
def test_state_round_trips_through_json_and_returns_less_than_a_round(
    first: LeaseTable, history: list[list[int]]
) -> None:
    for table in replay(first, history)[1]:
        table = replace(table, stopping=not table.closed)
        assert first.with_state(json.loads(json.dumps(table.state_dict()))) == table
        assert sum(end - begin for begin, end in table.returned) < table.size


def test_a_run_ends_if_its_total_is_lowered_below_the_committed_units() -> None:
    table = LeaseTable(total=10, microbatches_per_step=2, groups=2, round_steps=2, closing=1)
    table = table.with_state({"fresh": 13, "returned": [[3, 5]], "closed": 0})
    assert not any(table.assign({}, ["a", "b"]).values()) and not table.done
    assert table.commit(frozenset()).done
