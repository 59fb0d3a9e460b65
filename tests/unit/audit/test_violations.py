"""The audit detects and describes every kind of violation in a run's events."""

import copy
import dataclasses
import math
from collections.abc import Callable
from typing import Any

import pytest
from fake_run import Event, killed_rounds, killed_run, pick, plain_run

from outlast.audit import audit
from outlast.audit.run_model import read_run
from outlast.audit.verdict import audit_run


def remove(events: list[Event], kind: str, **fields: Any) -> None:
    for e in [e for e in events if e["kind"] == kind and fields.items() <= e.items()]:
        events.remove(e)


def change(events: list[Event], kind: str, to: dict[str, Any], **fields: Any) -> None:
    pick(events, kind, **fields).update(to)


def reassign(events: list[Event], step: int, **by: str) -> None:
    """Replace the microbatch assignment in every commit of a step."""
    for e in events:
        if e["kind"] == "commit" and e["step"] == step:
            e["by"] = {name.replace("_", ":"): units for name, units in by.items()}


VIOLATIONS: dict[str, tuple[Callable[[list[Event]], Any], str, str]] = {
    "microbatch never computed": (
        lambda e: remove(e, "unit", step=2, unit=3),
        "g1:life2 committed step 2 after accumulating microbatches 2, but the commit lists 2-3",
        "units",
    ),
    "microbatch never computed by a dead member": (
        lambda e: (remove(e, "unit", step=2, unit=3), remove(e, "commit", life="life2")),
        "g0:life1 committed step 2 with microbatches 3 from g1:life2, which never computed them",
        "units",
    ),
    "microbatch accumulated twice": (
        lambda e: e.insert(e.index(u := pick(e, "unit", step=2, unit=3)), copy.deepcopy(u)),
        "g1:life2 accumulated microbatch 3 of step 2 twice",
        "units",
    ),
    "microbatch from no member": (
        lambda e: reassign(e, 2, g0_life1="0-1", g1_life2="2-3", g2_life3="4"),
        "g0:life1 committed step 2 with microbatches 5 contributed by no member",
        "units",
    ),
    "microbatch from two members": (
        lambda e: reassign(e, 2, g0_life1="0-1", g1_life2="1-3", g2_life3="4-5"),
        "g0:life1 committed step 2 with microbatches 1 contributed by more than one member",
        "units",
    ),
    "unknown member": (
        lambda e: reassign(e, 2, g0_life1="0-1", g1_life2="2-3", g9_life9="4-5"),
        "g0:life1 committed step 2 with microbatches 4-5 from g9:life9, which has no events",
        "units",
    ),
    "conflicting assignments": (
        lambda e: change(e, "commit", {"by": {"g0:life1": "0-5"}}, step=2, group=2),
        "step 2: by is {'g0:life1': '0-1', 'g1:life2': '2-3', 'g2:life3': '4-5'} in g0:life1's commit and "
        "{'g0:life1': '0-5'} in g2:life3's",
        "units",
    ),
    "conflicting validation losses": (
        lambda e: e.extend(
            pick(e, "commit", step=2, group=g) | {"kind": "validation", "step": 1, "loss": loss}
            for g, loss in [(0, 2.5), (1, 2.5), (2, 2.25)]
        ),
        "validation loss after step 1 is 2.5 in g0:life1 and 2.25 in g2:life3",
        "",
    ),
    "overlapping samples": (
        lambda e: change(e, "commit", {"samples": [20, 44]}, step=2),
        "g0:life1 committed step 2 with samples [20, 44), overlapping the previous step: expected [24, 48)",
        "samples",
    ),
    "gap in the samples": (
        lambda e: change(e, "commit", {"samples": [28, 52]}, step=2),
        "g0:life1 committed step 2 with samples [28, 52), leaving a gap: expected [24, 48)",
        "samples",
    ),
    "microbatch with the wrong samples": (
        lambda e: change(e, "unit", {"samples": [0, 4]}, step=2, unit=3),
        "g1:life2 computed microbatch 3 of step 2 on samples [0, 4): expected [36, 40)",
        "samples",
    ),
    "different data for the same microbatch": (
        lambda e: change(e, "unit", {"hash": "other"}, step=4, group=2),
        "microbatch 4 of step 4 had different data: data88 in g0:life1, other in g2:life3",
        "samples",
    ),
    "different learning rate": (
        lambda e: change(e, "commit", {"lr": 0.5}, step=2, group=1),
        "step 2: lr is 0.0005 in g0:life1's commit and 0.5 in g1:life2's",
        "",
    ),
    "loss differs in the last bit": (
        lambda e: change(e, "commit", {"loss": math.nextafter(2.5, 3)}, step=2, group=2),
        "step 2: loss is 2.5 in g0:life1's commit and 2.5000000000000004 in g2:life3's",
        "",
    ),
    "different lineage": (
        lambda e: change(e, "commit", {"lineage": "x"}, step=2, group=1),
        "step 2: lineage is 'lineage2' in g0:life1's commit and 'x' in g1:life2's",
        "",
    ),
    "different digest": (
        lambda e: change(e, "digest", {"sha256": "x"}, step=6, group=1),
        "digest after step 6 is bits6 in g0:life1 and x in g1:life2",
        "digests",
    ),
    "incarnation skips a step": (
        lambda e: (remove(e, "commit", step=2, group=1), remove(e, "unit", step=2, group=1)),
        "g0:life1 committed step 2 with microbatches 2-3 from g1:life2, which never computed them",
        "units",
    ),
    "missing commit": (
        lambda e: remove(e, "commit", step=2, group=1),
        "g1:life2 computed microbatch 2 of step 3, but its last committed step was 1",
        "steps",
    ),
    "heal to the wrong step": (
        lambda e: change(e, "heal", {"step": 3}),
        "g2:life4 computed microbatch 4 of step 5, but its last committed step was 3",
        "steps",
    ),
    "step never committed": (
        lambda e: (remove(e, "commit", step=2), remove(e, "unit", step=2)),
        "step 2 was never committed, but step 3 was",
        "steps",
    ),
    "more steps than the run has": (
        lambda e: [s.update(steps=7) for s in e if s["kind"] == "start"],
        "step 8 was committed, but the run has only 7 steps",
        "steps",
    ),
    "different config": (
        lambda e: change(e, "start", {"trajectory": {"optimizer.lr": 8e-4}}, group=1),
        "g1:life2 ran with training.accumulation = 'not set', but g0:life1 ran with 'exact'",
        "",
    ),
    "different number of microbatches": (
        lambda e: change(e, "start", {"units": 5}, life="life4"),
        "g2:life4 ran with microbatches = 5, but g0:life1 ran with 6",
        "",
    ),
    "commit without a loss": (
        lambda e: pick(e, "commit", step=2, group=1).pop("loss"),
        "the commit event of g1:life2 at step 2 has no field 'loss'",
        "steps",
    ),
    "non-integer microbatch index": (
        lambda e: change(e, "unit", {"unit": "3"}, step=2, unit=3),
        "the unit event of g1:life2 at step 2 has unit = '3'; expected a non-negative integer",
        "units",
    ),
    "invalid ranges": (
        lambda e: change(e, "plan", {"held": "0-999999999"}, group=1),
        "the plan event of g1:life2 at step 1 has held = '0-999999999'; "
        'expected ranges of microbatch indices, like "0-3,7"',
        "",
    ),
    "newer format version": (
        lambda e: change(e, "digest", {"v": 2}, step=6),
        "the digest event of g0:life1 at step 6 has format version 2; this version of outlast reads 1",
        "",
    ),
    "no start": (lambda e: remove(e, "start", group=1), "g1:life2 committed without a start event", ""),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_a_violation_is_detected_and_described(name: str) -> None:
    corrupt, text, invariant = VIOLATIONS[name]
    events = killed_run()
    corrupt(events)
    a = audit(events)
    assert text in a.broken
    kept = {"units": a.units_exactly_once, "samples": a.samples_exactly_once, "digests": a.digests_equal}
    implied = {"steps": {"units", "samples"}, "units": {"units", "samples"}}.get(invariant, {invariant})
    assert {k for k, v in kept.items() if not v} == implied - {""}


def test_violations_are_ordered_by_step() -> None:
    events = killed_run()
    change(events, "commit", {"loss": 0.0}, step=7, group=1)
    change(events, "commit", {"tokens": 0}, step=3, group=1)
    change(events, "unit", {"samples": [0, 4]}, step=5, unit=0)
    assert [text[:7] for text in audit(events).broken] == ["step 3:", "g0:life", "step 7:"]


@pytest.mark.parametrize("corrupt", [lambda e: e.pop("hash"), lambda e: e.update(unit=4)])
def test_a_plain_run_must_compute_all_of_its_microbatches(corrupt: Callable[[Event], Any]) -> None:
    events = plain_run()
    corrupt(pick(events, "unit", step=3, unit=5))
    a = audit(events)
    assert "g0:life1 committed step 3 after accumulating microbatches 0-4, but the commit lists 0-5" in a.broken


@pytest.mark.parametrize("field", ["grad_norm", "loss"])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_only_the_gradient_norm_may_differ_between_groups_on_mixed_hardware(field: str, is_mixed: bool) -> None:
    events = killed_run()
    for start in (e for e in events if e["kind"] == "start" and is_mixed):
        start["trajectory"] = start["trajectory"] | {"fault_tolerance.mixed_hardware": True}
    pick(events, "commit", step=2, life="life2")[field] += 1e-7
    assert bool(audit(events).broken) == (field == "loss" or not is_mixed)


@pytest.mark.parametrize("value", ["", "x", "2"])
def test_an_invalid_hash_is_a_violation(value: str) -> None:
    events = killed_rounds()
    pick(events, "unit")["hash"] = value
    assert audit(events).broken


def test_a_store_may_lack_the_last_events_of_a_lost_host_but_no_others() -> None:
    def audit_store(events: list[Event]) -> Any:
        return audit_run(dataclasses.replace(read_run(events), is_uploaded=True))

    lost = [e for e in killed_run() if e.get("group") != 1]
    assert audit(lost).broken and not audit_store(lost).broken
    assert any("g1:life2 is still running or was lost" in note for note in audit_store(lost).notes)
    events = killed_run()
    remove(events, "unit", group=0, step=2)
    assert any("never computed them" in text for text in audit_store(events).broken)
