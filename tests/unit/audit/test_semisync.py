"""Tests of `outlast audit`, `outlast plot` and the progress line on semi-synchronous runs."""

import copy
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from fake_run import Event, FakeRounds, killed_rounds, killed_run, pick, with_trainer
from hypothesis import given, settings
from hypothesis import strategies as st
from tiny_runs import tiny_config, trained

from outlast.audit import audit, audit_command, compare
from outlast.audit.run_model import read_run
from outlast.core.events import EventLog, from_ranges, read_events, to_ranges
from outlast.core.store.event_sync import upload_events
from outlast.launch.console.screen import Progress
from outlast.tools.plot import plot_data
from outlast.trainer import Trainer
from outlast.trainer.callbacks import Callback, Step
from tests.unit.audit.test_audit import write

# --- Valid runs ------------------------------------------------------------------------------------


def test_a_killed_run_passes_and_its_cost_is_counted() -> None:
    a = audit(killed_rounds())
    assert a.broken == () and a.notes == ()
    assert (a.steps, a.committed_steps, a.finished, a.groups, a.lives) == (12, 12, True, 3, 4)
    assert a.units_exactly_once and a.samples_exactly_once and a.digests_equal
    assert a.rounds and a.rounds.weights_right and a.final_digest
    assert (a.redone_units, a.twice_committed) == (1, ())
    # Of g2's six committed inner steps, fragment 0 received all but the last, and fragment 1 the first three.
    assert a.rounds.never_sent == {0: 1, 1: 3}
    (kill,) = a.incidents
    assert (kill.kind, kill.group, kill.step, kill.redone_units, kill.never_sent) == ("kill", 2, 7, 1, {0: 1, 1: 3})
    assert a.rounds.sent_bytes == 20_000 * sum(e["kind"] == "commit" for e in killed_rounds())


def test_digests_of_different_hash_functions_are_not_compared() -> None:
    events = killed_rounds()
    for group in range(3):
        for event in (e for e in events if e.get("group") == group):
            if event["kind"] == "start":
                event["fast_outer_digests"] = True
            elif event["kind"] == "digest":
                event["sha256"] += " by XXH3"
        assert audit(events).digests_equal
    comparison = compare(audit(killed_rounds()), audit(events))
    assert comparison.same and not comparison.common_digests


def test_a_round_committed_only_by_a_failed_group_is_allowed() -> None:
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(to=2)
    run.train()
    run.commit_round(only=(2,))
    run.kill(2)
    run.retry_round()
    run.commit_round()
    a = audit(run.run().end())
    assert a.broken == () and a.finished and a.twice_committed == (3,)
    assert a.notes == ("round 3 was committed by groups that then failed, and redone by the others; this is allowed",)
    assert a.redone_units == a.incidents[0].redone_units == 2


@pytest.mark.parametrize("share", [0.0, 0.3, 0.5, 0.6, 0.8])
def test_a_store_may_lack_the_last_events_of_a_lost_host(
    share: float, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    events = killed_rounds()
    life = next(e["life"] for e in events if e["kind"] == "start" and e["group"] == 2)
    own = [e for e in events if e.get("life") == life]
    run_dir = write(tmp_path / "run", [e for e in events if e not in own[int(share * len(own)) :]])
    assert audit_command([run_dir]) == 1, "a run directory has all events"
    upload_events(Path(run_dir), str(tmp_path / "store"))
    capsys.readouterr()
    assert audit_command([str(tmp_path / "store")]) == 0
    assert f"g2:{life} is still running or was lost before it uploaded" in capsys.readouterr().out


def test_peers_may_commit_the_contribution_of_a_group_that_died_before_committing() -> None:
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(to=2)
    run.train()
    run.commit_round(only=(0, 1))
    run.kill(2)
    leases = run.leases
    run.commit_round(only=(0,))  # a duplicate of g0's commit, which is removed again below
    del run.events[-2:]
    a = audit(run.events)
    assert a.broken == () and len(leases) == 3 and a.redone_units == 0


@pytest.mark.parametrize("plain", [False, True])
def test_all_groups_die_and_resume_from_a_checkpoint(plain: bool) -> None:
    run = FakeRounds(plain=plain)
    groups = (0,) if plain else (0, 1, 2)
    run.start(*groups)
    run.run(to=3)
    saved = run.work, run.round, run.step, run.lineage
    run.run(to=5)
    for g in groups:
        run.kill(g)
    run.start(*groups, step=run.step)
    run.work, run.round, run.step, run.lineage = saved
    a = audit(run.run().end())
    assert a.broken == () and a.finished and a.twice_committed == (4, 5)
    assert a.rounds and [c.round for c in a.rounds.history] == [*range(1, len(a.rounds.history) + 1)]


def halved(event: dict[str, Any]) -> list[dict[str, Any]]:
    """Convert an event to those of an incarnation whose work units are half as large."""

    def numbers(text: str) -> str:
        return to_ranges(2 * unit + i for unit in from_ranges(text) for i in (0, 1))

    match event["kind"]:
        case "start":
            return [event | {"unit_samples": event["unit_samples"] // 2, "units": event["units"] * 2}]
        case "unit":
            (lo, hi), data, tokens = event["samples"], int(event["hash"], 16), event["tokens"]
            first = {"samples": [lo, lo + 2], "hash": f"{data - 1:012x}", "tokens": tokens - 1}
            return [event | first, event | {"samples": [lo + 2, hi], "hash": f"{1:012x}", "tokens": 1}]
        case "commit":
            by = {name: numbers(units) for name, units in event["by"].items()}
            return [event | {"work": numbers(event["work"]), "by": by}]
    return [event]


def test_a_run_resumes_with_smaller_work_units() -> None:
    """This happens to runs started by older versions, which scaled a work unit by the number of ranks."""
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(to=3)
    saved = run.work, run.round, run.step, run.lineage
    run.run(to=5)
    for g in range(3):
        run.kill(g)
    before = len(run.events)
    run.start(0, 1, 2, step=run.step)
    run.work, run.round, run.step, run.lineage = saved
    events = run.run().end()
    a = audit([*events[:before], *(half for event in events[before:] for half in halved(event))])
    assert a.broken == () and a.finished and a.units_exactly_once


class StepRecorder(Callback):
    """Records each step that it receives in a file."""

    def on_step(self, step: Step) -> None:
        (self.run_dir / "steps").open("a").write(f"{step.step} {step.tokens}\n")


def test_audit_console_and_callbacks_agree_on_a_real_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The closing rounds have no samples and no loss, which must not be printed as NaN."""
    ft = {"semi_sync_method": "diloco", "sync_steps": 4, "num_fragments": 2, "fragment_sync_delay": 1}
    ft |= {"fragment_update_alpha": 0.5}
    config = tiny_config(
        tmp_path, fault_tolerance=ft, metrics={"log_freq": 1}, job={"callbacks": (f"{__name__}:StepRecorder",)}
    )
    trained(config)
    a = audit(read_events(tmp_path))
    assert a.broken == () and a.finished and a.rounds and a.committed_steps == 6
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("step ")]
    assert lines[0].startswith("step 2/6  round 1 (fragment 0)  loss ") and "computing " in lines[0]
    assert lines[-1].startswith("step 6/6  round ") and "nan" not in " ".join(lines)
    expected = [f"{c.step} {c.tokens}" for c in a.rounds.history]
    assert (tmp_path / "steps").read_text().splitlines() == expected


def test_a_finished_run_that_is_extended_passes(tmp_path: Path) -> None:
    for steps in (4, 6):
        config = tiny_config(
            tmp_path,
            fault_tolerance={"semi_sync_method": "diloco", "sync_steps": 2},
            training={"steps": steps},
            checkpoint={"allow_change": ("training.steps",)},
        )
        life = f"life{steps}"
        Trainer(config, EventLog(tmp_path, f"g0.{life}", group=0, life=life, rank=0)).train()
    a = audit(read_events(tmp_path))
    assert a.broken == () and a.finished and a.committed_steps == a.steps == 6


def test_a_non_finite_update_has_no_weight() -> None:
    run = FakeRounds()
    run.start(0, 1, 2)
    run.run(to=2)
    run.train()
    pick(run.events, "fragment", n=-1).update(tokens=0, finite=False)
    run.sent[2] = 0
    run.commit_round()
    run.unsent_tokens[run.life[2]] = [0, 0]
    assert audit(run.run().end()).broken == ()


@pytest.mark.parametrize(("trainer", "noun"), [("Trainer", "token"), ("a script", "target")])
def test_traffic_is_reported_per_target_for_a_user_program(
    trainer: str, noun: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = write(tmp_path / "a", with_trainer(killed_rounds(), trainer))
    assert audit_command([run]) == 0
    out = capsys.readouterr().out.replace(run, "")
    assert f"bytes per {noun}" in out and ("token" in out) == (noun == "token")
    assert audit_command([run, "--json"]) == 0
    stats = json.loads(capsys.readouterr().out)["rounds"]
    assert "bytes_per_token" in stats and "target_name" not in stats, "the JSON keys are a stable format"


# --- Violations ------------------------------------------------------------------------------------


def change_round(events: list[Event], round_no: int, **to: Any) -> None:
    """Set fields in every group's commit of a round. A callable value maps the old value to the new one."""
    for e in events:
        if e["kind"] == "commit" and e["round"] == round_no:
            for name, value in to.items():
                e[name] = value(e[name]) if callable(value) else value


def without(events: list[Event], kind: str, **fields: Any) -> None:
    events[:] = [e for e in events if not (e["kind"] == kind and fields.items() <= e.items())]


def add_to(name: str, more: int) -> Callable[[dict[str, int]], dict[str, int]]:
    return lambda weights: {**weights, name: weights[name] + more}


VIOLATIONS: dict[str, tuple[Callable[[list[Event]], Any], str, str]] = {
    "microbatch committed twice": (
        lambda e: change_round(e, 2, work="5-11", by=lambda by: {**by, "g0:life1": "5-7"}),
        "round 2 repeats microbatches 5 from round 1",
        "units",
    ),
    "microbatch missing": (
        lambda e: change_round(e, 2, work="6-10", by=lambda by: {**by, "g2:life3": "10"}),
        "the run ended without training on microbatches 11",
        "units",
    ),
    "microbatch from two groups": (
        lambda e: change_round(e, 2, by=lambda by: {**by, "g0:life1": "6-8"}),
        "round 2 has microbatches 8 contributed by more than one group",
        "units",
    ),
    "microbatch never computed": (
        lambda e: without(e, "unit", samples=[24, 28]),
        "g0:life1 trained on microbatches 7 in round 2, but the commit lists 6-7",
        "units",
    ),
    "unknown member": (
        lambda e: change_round(e, 2, by=lambda by: {"g0:life1": by["g0:life1"], "g9:life9": "8-11"}),
        "round 2 has microbatches 8-11 from g9:life9, which has no events",
        "units",
    ),
    "unequal outer weights": (
        lambda e: pick(e, "commit", round=2, group=1).update(outer="other"),
        "round 2: outer is 'mean2' in g0:life1's commit and 'other' in g1:life2's",
        "digests",
    ),
    "unequal outer momentum": (
        lambda e: pick(e, "digest", n=4).update(sha256="other"),
        "digest after round 2 is bits2 in g0:life1 and other in g1:life2",
        "digests",
    ),
    "a doubled weight": (
        lambda e: change_round(e, 3, weights=add_to("g1:life2", 96)),
        "round 3: g1:life2's update of fragment 0 has weight 224, but the group trained on 128 targets "
        "since it last sent the fragment",
        "weights",
    ),
    "weight includes steps after the fragment was captured": (
        lambda e: change_round(e, 1, weights=add_to("g1:life2", 32)),
        "round 1: g1:life2's update of fragment 0 has weight 64, but the group trained on 32 targets "
        "since it last sent the fragment",
        "weights",
    ),
    "last update of a fragment never sent": (
        lambda e: (without(e, "commit", round=8), without(e, "commit", round=9), change_round(e, 7, step=12)),
        "the run ended before g2:life4 sent fragment 1's update from microbatches 31",
        "weights",
    ),
    "different data for the same microbatch": (
        lambda e: pick(e, "unit", samples=[24, 28]).update(hash="000000000000"),
        "round 2 has data hash 0000000000d2, but its microbatches' hashes sum to 0000000000b9",
        "samples",
    ),
    "a round that has no event": (
        lambda e: without(e, "commit", round=3),
        "round 4 of g0:life1 follows a round that has no commit event",
        "steps",
    ),
    "different learning rate": (
        lambda e: pick(e, "commit", round=2, group=2).update(lr=0.5),
        "round 2: lr is 0.001 in g0:life1's commit and 0.5 in g2:life3's",
        "",
    ),
    "different config": (
        lambda e: pick(e, "start", group=1)["trajectory"].update({"optimizer.lr": 0.5}),
        "g1:life2 ran with optimizer.lr = 0.5, but g0:life1 ran with 0.0008",
        "",
    ),
    "a weight that isn't a number": (
        lambda e: pick(e, "commit", round=2, group=1).update(weights={"g0:life1": "x"}),
        "the commit event of g1:life2 at step 4 has weights = \"{'g0:life1': 'x'}\"; expected a non-negative integer",
        "events",
    ),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_a_violation_is_detected_and_described(name: str) -> None:
    corrupt, text, invariant = VIOLATIONS[name]
    events = killed_rounds()
    corrupt(events)
    a = audit(events)
    assert text in a.broken
    assert a.rounds
    kept = {
        "units": a.units_exactly_once,
        "samples": a.samples_exactly_once,
        "digests": a.digests_equal,
        "weights": a.rounds.weights_right,
    }
    assert invariant not in kept or not kept[invariant]


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_any_altered_field_is_detected(data: st.DataObject) -> None:
    events = killed_rounds()
    checked_fields = {
        "commit": [
            "round",
            "step",
            "fragment",
            "loss",
            "lr",
            "tokens",
            "data",
            "work",
            "by",
            "weights",
            "outer",
            "lineage",
            "previous",
        ],
        "unit": ["samples", "hash"],
        "fragment": ["round", "fragment"],
        "digest": ["sha256"],
    }
    event = data.draw(st.sampled_from([e for e in events if e["kind"] in checked_fields]))
    field = data.draw(st.sampled_from(checked_fields[event["kind"]]))
    old = event[field]
    if isinstance(old, dict):
        event[field] = dict(list(old.items())[1:])
    elif field == "samples":
        event[field] = [old[0] + 1, old[1]]
    elif field == "work":
        event[field] = f"{old},90" if old else "90"
    elif field == "hash":
        event[field] = "000000000000"
    else:
        event[field] = old + 1 if isinstance(old, int | float) else f"{old}x"
    assert audit(events).broken


# --- Two runs --------------------------------------------------------------------------------------


def test_two_runs_are_identical_until_the_work_is_assigned_differently(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = FakeRounds()
    run.start(0, 1, 2)
    undisturbed, killed = run.run().end(), killed_rounds()
    assert compare(audit(undisturbed), audit(copy.deepcopy(undisturbed))).same
    a, b = write(tmp_path / "a", killed), write(tmp_path / "b", undisturbed)
    assert audit_command([a, b]) == 1
    output = " ".join(capsys.readouterr().out.split())
    assert "12 of 12 in 9 rounds" in output and "fragment 0: 1 steps, fragment 1: 3 steps" in output
    assert "the first 3 rounds are bitwise identical, but in round 4 the work was assigned differently: " in output
    assert "g0 18, g1 20 in the first run" in output

    assert audit_command([a, "--json"]) == 0
    out = json.loads(capsys.readouterr().out)
    assert out["rounds"]["committed"] == 9 and out["rounds"]["never_sent"] == {"0": 1, "1": 3}
    assert audit_command([a, write(tmp_path / "c", killed_run())]) == 1
    assert "different trajectories: " in capsys.readouterr().out


# --- Progress line and plot ------------------------------------------------------------------------


def test_the_progress_line_and_the_plot_show_rounds() -> None:
    events, progress = killed_rounds(), Progress()
    for event in events:
        progress.add({"seconds": 0.0, **event})
    line = progress.line(events[-1]["t"])
    assert line.startswith("step 12/12  round 9 (fragment 0)  sent 0.02 MB per group  computing 75%")
    assert "loss 0.7143" in line, "closing rounds have none"
    s = plot_data("killed", read_run(events))
    assert s.members[0] == [*range(1, 12)] and s.members[2] == [*range(1, 11)]
    assert max(s.lr) == 12 and s.loss[2] == 5.0
    assert [(i.kind, i.group) for i in s.incidents] == [("kill", 2)]


@pytest.mark.parametrize(
    ("start", "seconds"),
    [({"concurrent_units": 2}, 2.0), ({}, 2.0), ({"concurrent_units": 1}, 1.0)],
    ids=["own microbatches", "an earlier release", "a mesh"],
)
def test_ranks_that_never_wait_have_a_goodput_of_one(start: dict[str, int], seconds: float) -> None:
    run = FakeRounds()  # each group completes one microbatch per second
    run.start(0, 1, 2)
    changes = {"start": {"ranks": 2, **start}, "unit": {"seconds": seconds}}
    assert audit(event | changes.get(event["kind"], {}) for event in run.run(to=4).end()).goodput == 1
