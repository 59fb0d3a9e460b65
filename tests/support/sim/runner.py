"""Simulation of runs from seeds. A failing seed replays exactly, with a trace."""

import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from sim.faults import inject_fault
from sim.replica import SimReplica
from sim.world import Violation, World


@dataclass(frozen=True)
class Result:
    """The outcome of a simulated run.

    Attributes:
        seed: The run's seed.
        violation: The invariant that was violated, if any.
        seconds: The duration in simulated time.
        after_faults_s: The time from the end of the faults to the end of the run, or 0 if the run ended first.
        commits: The number of commits, summed over all replicas.
        faults: The number of injected faults.
        incarnations: The number of processes that were started.
        refused: Whether the run ended because no group held its committed steps any more.
        event_counts: How often each rare event occurred.
    """

    seed: int
    violation: Violation | None
    seconds: float
    after_faults_s: float
    commits: int
    faults: int
    incarnations: int
    refused: bool
    event_counts: Mapping[str, int]


def simulate(
    seed: int,
    exact: bool = True,
    trace: list[str] | None = None,
    world: type[World] = World,
    replica_type: type[SimReplica] = SimReplica,
    **changes: Any,
) -> Result:
    """Simulate one run.

    Args:
        seed: The seed of all randomness in the run.
        exact: Whether to use exact accumulation instead of float.
        trace: A list to which trace lines are appended.
        world: The world class, which tests may override.
        replica_type: The replica class, which tests may override.
        changes: Scenario fields to override.
    """
    rng = random.Random(seed)
    scenario = replace(replica_type.draw(rng, exact), **changes)
    w = world(scenario, rng, replica_type, inject_fault, trace)
    violation = None
    try:
        w.run()
    except Violation as e:
        violation = e
        w.log(None, f"VIOLATION of {e}")
    late = max(0.0, w.now - scenario.faults_end_s)
    return Result(seed, violation, w.now, late, w.commits, w.faults, len(w.processes), bool(w.refused), w.event_counts)


def first_violation(seeds: Iterable[int], **options: Any) -> Result | None:
    """Return the first run that violates an invariant, or None. `options` are passed to `simulate`."""
    return next((r for r in (simulate(seed, **options) for seed in seeds) if r.violation), None)
