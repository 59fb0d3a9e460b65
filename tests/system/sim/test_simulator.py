"""The step protocol keeps its invariants under seeded faults, and the simulator detects planted bugs."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from cases import by_check, in_full
from sim.runner import first_violation, simulate
from sim.semisync import SemiSyncReplica

from outlast.core.replication.protocol import effects, replica
from outlast.core.replication.protocol.state_machine import Action
from tests.unit.sim.test_simulator import BUGS, DEATHS, EVEN, NO_SHARES, WORLDS

# Bugs in how `Replica` performs actions: some corrupt gradients, others only cost time.


def without_effect(kind: type[effects.Effect]) -> Callable[[replica.Replica], replica.EffectGenerator]:
    """Return a `Replica.run` that never yields effects of this type."""

    def run(
        self: replica.Replica, inner: Callable[[replica.Replica], replica.EffectGenerator] = replica.Replica.run
    ) -> replica.EffectGenerator:
        generator, result = inner(self), None
        while True:
            try:
                effect = generator.send(result)
            except StopIteration:
                return
            result = None if isinstance(effect, kind) else (yield effect)

    return run


def leaves_at_once(self: replica.Replica, action: Action) -> replica.EffectGenerator:
    """Exit at the last step without lingering, which leaves lagging groups without a donor."""
    raise replica.ReplicaExit
    yield


def never_leads(self: replica.Replica, action: Action, inner: Any = replica.Replica._linger) -> replica.EffectGenerator:
    """Never lead at the end of the run, so that the last step isn't checkpointed."""
    try:
        yield from inner(self, action)
    finally:
        self.is_leader = False


# With more failures, the pauses between the retries of correct code would add up to the limit too.
BROKEN_LINKS = {**EVEN, "transport_p": 0.1, "pause_s": 15.0}

REPLICA_BUGS = {
    "reassigned gradients are kept": ("sums", WORLDS["forks"], "run", without_effect(effects.DropGradients)),
    "no leader at the end of the run": ("liveness", {**DEATHS, "allow_exits": True}, "_linger", never_leads),
    "a group that failed keeps the others waiting": ("pause", BROKEN_LINKS, "run", without_effect(effects.Disconnect)),
    "a donor leaves early": ("needless", {**DEATHS, "keep_updates": 8}, "_linger", leaves_at_once),
}


@pytest.mark.parametrize("name", by_check(["reassigned gradients are kept"], release=REPLICA_BUGS))
def test_a_planted_bug_in_the_replica_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """This includes bugs that only cost time."""
    kind, world, method, planted = REPLICA_BUGS[name]
    seeds = range(60)
    assert first_violation(seeds, **world) is None
    monkeypatch.setattr(replica.Replica, method, planted)
    found = first_violation(seeds, **world)
    assert found and found.violation and found.violation.kind == kind, found


@pytest.mark.parametrize(
    ("world", "exact", "seeds"),
    [
        ("everyday", True, 100),
        *in_full(
            ("everyday", False, 100),
            ("forks", True, 50),
            ("forks", False, 125),
            ("losses", True, 50),
            ("twins", True, 30),
            ("lighthouse", True, 50),
            ("calm", True, 30),
        ),
    ],
)
def test_the_protocol_keeps_its_invariants(world: str, exact: bool, seeds: int) -> None:
    """Covers at least the worlds and seeds in which the planted bugs are caught."""
    assert all(seeds >= b.seeds for b in BUGS.values() if (b.world, b.exact) == (world, exact))
    seen: Counter[str] = Counter()
    for seed in range(seeds):
        result = simulate(seed, exact=exact, **WORLDS[world], **(NO_SHARES if world == "forks" else {}))
        assert result.violation is None, f"seed {seed}: {result.violation}"
        assert not result.refused or result.incarnations > 2, "refused without a total loss"
        seen.update(result.event_counts)
    rare = {"everyday": {"drop", "heal failed"}, "forks": {"drop", *(() if exact else ("heal same step",))}}
    for what in rare.get(world, set()):
        assert seen[what], f"no {what!r} in {seeds} runs: this world has too few faults"


@pytest.mark.parametrize(
    ("world", "seeds"), [("everyday", 100), *in_full(("forks", 60), ("lighthouse", 30), ("twins", 20))]
)
def test_semi_sync_keeps_its_invariants(world: str, seeds: int) -> None:
    """Despite any failures, a lineage has equal outer weights and uses each unit once, and the run finishes."""
    found = first_violation(range(seeds), replica_type=SemiSyncReplica, **WORLDS[world])
    assert found is None, f"seed {found.seed}: {found.violation}"
