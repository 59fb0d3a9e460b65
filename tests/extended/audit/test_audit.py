"""Tests of `outlast audit` on synthetic synchronous runs."""

import random

from fake_run import Event, FakeRun
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.audit import audit, compare


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 10**6), st.integers(1, 4), st.integers(1, 9))
def test_any_run_with_random_faults_passes(seed: int, groups: int, units: int) -> None:
    events = run_with_random_faults(random.Random(seed), groups, units)
    a = audit(events)
    assert a.broken == () and a.finished
    assert compare(a, audit(run_with_random_faults(random.Random(seed + 1), 2, units))).same
    kills = sum(e["kind"] == "chaos" for e in events)
    assert [i.kind for i in a.incidents].count("kill") == kills
    assert a.redone_units >= sum(i.redone_units or 0 for i in a.incidents if i.kind == "kill") >= 0
    assert a.goodput is not None and 0 < a.goodput <= 1


def run_with_random_faults(rng: random.Random, groups: int, units: int) -> list[Event]:
    run = FakeRun(units=units, steps=6)
    run.start(*range(groups))
    while run.step < run.steps:
        by = run.quorum()
        run.compute(by, at_most=rng.randint(1, 9))
        action = rng.choice(["nothing", "nothing", "kill", "join", "fail"])
        if action == "kill" and len(run.life) > 1:
            run.kill(rng.choice(list(run.life)))
        if action in ("kill", "fail"):
            run.t += rng.random()
            run.retry()
        elif action == "nothing":
            run.compute(by) if any(by[g] - run.held[g] for g in by) else None
            run.commit(by)
        dead = set(range(groups)) - run.life.keys()
        if action == "join" and dead:
            run.join(rng.choice(list(dead)), seconds=rng.random())
    return run.end()
