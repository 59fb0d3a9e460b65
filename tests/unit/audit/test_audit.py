"""Tests of `outlast audit` on synthetic synchronous runs."""

import io
import json
import math
import re
from pathlib import Path

import pytest
from fake_run import Event, FakeRun, killed_run, pick, plain_run
from rich.console import Console

from outlast.audit import Difference, Incident, audit, audit_command, compare, incident_table
from outlast.core.events import OPEN_ENDED_STEPS, SCRIPT_TRAINER
from outlast.tools.docs import docs_command

# --- Valid runs ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("front_end", "microbatches", "samples"),
    [
        ("unchanged loop", "not observed", "not observed"),
        ("custom loop", "yes", "not observed"),
        ("data", "yes", "yes"),
    ],
)
def test_the_audit_claims_only_what_the_events_show(
    front_end: str, microbatches: str, samples: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    events = plain_run()
    for event in events:
        if event["kind"] == "start":
            event["trainer"] = SCRIPT_TRAINER
            if front_end == "unchanged loop":
                event["trajectory"] = {**event["trajectory"], "loops": "train.py:9"}
        elif event["kind"] == "commit" and front_end == "data":
            event["batches"] = [1, event["step"] - 1, event["step"]]
    assert audit_command([write(tmp_path, events)]) == 0
    assert re.search(
        f"microbatch used once +{microbatches} *\neach sample used once +{samples}", capsys.readouterr().out
    )


def test_a_killed_run_passes_and_its_cost_is_counted() -> None:
    a = audit(killed_run())
    assert a.broken == ()
    assert (a.steps, a.committed_steps, a.finished, a.groups, a.lives) == (8, 8, True, 3, 4)
    assert a.units_exactly_once and a.samples_exactly_once and a.digests_equal
    assert (a.final_digest, a.final_loss) == ("bits8", 5.0 / 8)
    assert a.redone_units == 1  # the one that g2 had computed
    assert a.goodput == 0.857  # 48 units of 1 s; alive: g0 and g1 20 s, g2 7 s and 9 s
    assert a.twice_committed == ()
    assert a.incidents == (
        Incident("kill", group=2, step=4, at_s=7.0, detect_s=2.5, reform_s=0.5, heal_s=1.0, gap_s=5.0, redone_units=1),
    )


def test_a_resumed_plain_run_may_recommit_identical_steps() -> None:
    run = FakeRun(plain=True)
    run.start(0)
    run.run(to=5)
    run.compute(run.quorum(), at_most=2)  # then it is killed, with a checkpoint at step 3
    run.start(0, step=3)
    run.step = 3
    a = audit(run.run(to=8).end())
    assert a.broken == ()
    assert a.finished and a.twice_committed == (4, 5)
    assert a.redone_units == 2 * 6 + 2  # steps 4 and 5, and two microbatches of step 6
    assert [(i.kind, i.group, i.step, i.redone_units) for i in a.incidents] == [("lost", 0, 6, 2 + 12)]


def test_an_abandoned_commit_is_allowed_if_bitwise_identical() -> None:
    run = FakeRun()
    run.start(0, 1, 2)
    run.run(to=1)
    by = run.quorum()
    run.compute(by)
    run.commit(by, only=(2,))
    run.kill(2)
    run.retry()
    a = audit(run.run(to=8).end())
    assert a.broken == () and a.twice_committed == (2,)
    assert a.incidents[0].redone_units == a.redone_units == 2


def with_shares(events: list[dict], shares: list[int] | None) -> list[dict]:
    return [event | {"shares": shares} if event["kind"] == "start" else event for event in events]


@pytest.mark.parametrize(
    ("accumulation", "shares", "kept"), [("float", None, True), ("float", [3, 1], False), ("exact", None, False)]
)
def test_a_differing_abandoned_commit_is_allowed_only_if_floats_have_no_fixed_order(
    accumulation: str, shares: list[int] | None, kept: bool
) -> None:
    run = FakeRun(accumulation=accumulation)
    run.start(0, 1, 2)
    run.run(to=1)
    by = run.quorum()
    run.compute(by)
    run.commit(by, only=(2,))
    run.emit("digest", 2, step=2, sha256="bits2")
    run.kill(2)
    run.retry()
    run.salt = 1e-9
    a = audit(with_shares(run.run(to=8).end(), shares))
    assert (a.broken == ()) is kept
    assert not a.digests_equal
    if kept:
        assert a.notes == (
            "step 2: loss is 2.5 in g2:life3's commit and 2.500000001 in g0:life1's; "
            "this is allowed with float accumulation",
        )
    else:
        assert a.broken[0].startswith("step 2: loss is 2.5 in g2:life3's commit and 2.500000001")


def test_all_groups_die_and_resume_from_a_checkpoint() -> None:
    run = FakeRun()
    run.start(0, 1, 2)
    run.run(to=5)
    for g in (0, 1, 2):
        run.kill(g)
    run.start(0, 1, 2, step=4)
    run.step = 4
    a = audit(run.run(to=8).end())
    assert a.broken == () and a.finished and a.twice_committed == (5,)
    assert [(i.detect_s, i.heal_s, i.gap_s, i.redone_units) for i in a.incidents] == [(None, None, 2.0, 2)] * 3


def test_a_paused_group_drops_the_microbatches_that_its_peers_redid() -> None:
    run = FakeRun()
    run.start(0, 1, 2)
    run.run(to=2)  # at 104 s
    by = run.quorum()
    run.compute(by, at_most=1)
    run.emit("chaos", action="stop", target="g1", pid=2)  # at 105 s
    paused = run.life.pop(1), run.held.pop(1)
    run.t += 3
    run.retry()
    run.run(to=4)  # step 3 at 110 s
    run.emit("chaos", action="continue", target="g1", pid=2)
    run.life[1], _ = paused
    run.held[1] = set()
    run.t += 0.5
    run.emit("heal", 1, step=4, from_step=2, donors={"g0:life1": 9}, bytes=9, seconds=0.25)
    a = audit(run.run(to=8).end())
    assert a.broken == ()
    assert a.incidents == (
        Incident("stop", group=1, step=3, at_s=5.0, detect_s=3.0, reform_s=0.0, heal_s=0.25, gap_s=6.0, redone_units=1),
    )


def test_lighthouse_join_crash_and_a_failed_attempt() -> None:
    run = FakeRun(units=6, steps=8)
    run.start(0, 1)
    run.run(to=1)  # at 103 s
    run.emit("chaos", action="kill", target="lighthouse", pid=7)
    run.emit("lighthouse", action="died", pid=7, address="x")
    run.t += 1
    run.retry("no answer from the lighthouse")
    run.t += 1
    run.emit("lighthouse", action="start", pid=8, address="x")
    run.t += 0.5
    run.run(to=2)  # at 108.5 s
    run.emit("join", groups=[2])
    run.join(2, seconds=2.0)
    run.run(to=3)  # at 112.5 s
    by = run.quorum()
    run.compute(by)
    run.retry("a timeout")
    run.t += 0.25
    run.run(to=4)
    run.kill(0, chaos=False)
    a = audit(run.run(to=8).end())
    assert a.broken == ()
    assert [(i.kind, i.group, i.step) for i in a.incidents] == [
        ("lighthouse", None, 2),
        ("join", 2, 3),
        ("failed attempt", 0, 4),
        ("crash", 0, 5),
    ]
    lighthouse, join, failed, _ = a.incidents
    assert (lighthouse.detect_s, lighthouse.reform_s, lighthouse.gap_s, lighthouse.redone_units) == (1.0, 1.5, 5.5, 0)
    assert (join.heal_s, join.gap_s, join.detect_s, join.redone_units) == (2.0, 4.0, None, None)
    assert (failed.reform_s, failed.gap_s, failed.redone_units) == (0.25, 2.25, 0)


def test_a_nan_loss_equals_itself(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = FakeRun()
    run.start(0, 1)
    run.salt = math.nan
    assert audit_command([write(tmp_path / "a", run.run(to=8).end()), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["final_loss"] is None


def test_a_rejected_group_is_not_a_violation() -> None:
    run = FakeRun()
    run.start(0, 1)
    run.trajectory["optimizer.lr"] = 0.1
    run.start(2)
    run.emit("refused", 2, reason="optimizer.lr is 0.1 here and 0.0008 there")
    del run.life[2], run.held[2]
    assert audit(run.run(to=8).end()).broken == ()


# --- Two runs --------------------------------------------------------------------------------------


def test_a_killed_run_and_a_plain_run_have_the_same_trajectory() -> None:
    c = compare(audit(killed_run()), audit(plain_run()))
    assert c.same and c.difference is None
    assert (c.common_steps, c.common_digests) == (8, 4)


def test_an_unfinished_run_is_compared_up_to_its_last_step() -> None:
    run = FakeRun()
    run.start(0, 1)
    c = compare(audit(killed_run()), audit(run.run(to=5).events))
    assert c.same and (c.common_steps, c.common_digests) == (5, 2)
    assert not compare(audit(killed_run()), audit([])).same


@pytest.mark.parametrize(
    ("kind", "fields", "difference"),
    [
        ("commit", {"loss": 1.0}, Difference(3, "loss", 5.0 / 3, 1.0)),
        ("commit", {"loss": math.nan}, Difference(3, "loss", 5.0 / 3, math.nan)),
        ("commit", {"samples": [0, 24]}, Difference(3, "samples", (48, 72), (0, 24))),
        ("digest", {"sha256": "x"}, Difference(4, "digest", "bits4", "x")),
        ("start", {"trajectory": {}}, Difference(0, "optimizer.lr", 8e-4, None)),
        ("start", {"seq_len": 9}, Difference(0, "seq_len", 8, 9)),
    ],
)
def test_the_first_difference_of_two_runs_is_named(kind: str, fields: Event, difference: Difference) -> None:
    events = plain_run()
    where = {"step": difference.step} if difference.step else {}
    pick(events, kind, **where).update(fields)
    pick(events, "commit", step=7)["loss"] = 0.0
    c = compare(audit(killed_run()), audit(events))
    assert not c.same and repr(c.difference) == repr(difference)


def test_an_omitted_setting_is_compared_by_its_default() -> None:
    events = plain_run()
    start = pick(events, "start")
    start["trajectory"] = start["trajectory"] | {"model.block_attention": True}
    assert compare(audit(plain_run()), audit(events)).difference == Difference(0, "model.block_attention", False, True)


def test_different_data_makes_a_different_trajectory() -> None:
    events = plain_run()
    pick(events, "unit", step=2, unit=0)["hash"] = "other"
    difference = compare(audit(plain_run()), audit(events)).difference
    assert difference is not None and (difference.step, difference.field) == (2, "data")


# --- The command -----------------------------------------------------------------------------------


def write(run_dir: Path, events: list[Event]) -> str:
    (run_dir / "events").mkdir(parents=True)
    for e in events:
        source = f"g{e['group']}.{e['life']}" if "life" in e else "launch"
        with (run_dir / "events" / f"{source}.jsonl").open("a") as f:
            f.write(json.dumps(e) + "\n")
    return str(run_dir)


def test_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = write(tmp_path / "a", killed_run())
    assert audit_command([run, "--json"]) == 0
    out = json.loads(capsys.readouterr().out)
    assert (out["committed_steps"], out["steps"], out["finished"]) == (8, 8, True)
    assert out["units_exactly_once"] and out["samples_exactly_once"] and out["digests_equal"]
    assert (out["final_digest"], out["final_loss"], out["goodput"]) == ("bits8", 0.625, 0.857)
    assert (out["redone_units"], out["twice_committed"], out["broken"]) == (1, [], [])
    keys = {"kind", "group", "step", "detect_s", "reform_s", "heal_s", "gap_s", "redone_units", "at_s"}
    keys |= {"never_sent", "stopped_by"}
    assert [i.keys() for i in out["incidents"]] == [keys]
    assert not {"history", "digests", "trajectory"} & out.keys()


def test_missing_digests_are_not_reported_as_equal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = write(tmp_path / "a", [event for event in killed_run() if event["kind"] != "digest"])
    assert audit_command([run, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["digests_equal"] is None
    assert audit_command([run]) == 0
    assert re.search(r"digests equal +none to compare", capsys.readouterr().out)


def test_violations_are_printed_and_exit_with_1(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    events = killed_run()
    pick(events, "commit", step=2, group=1)["lr"] = 0.5
    assert audit_command([write(tmp_path / "a", events)]) == 1
    out = capsys.readouterr().out
    assert "violation: step 2: lr is 0.0005 in g0:life1's commit and 0.5 in g1:life2's\n" in out
    assert "kill g2" in out and "\x1b" not in out


def test_two_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    a, b = write(tmp_path / "a", killed_run()), write(tmp_path / "b", plain_run())
    assert audit_command([a, b]) == 0
    assert "same trajectory: 8 steps and 4 digests in common" in capsys.readouterr().out
    other = plain_run()
    pick(other, "commit", step=5)["loss"] = float("nan")
    c = write(tmp_path / "c", other)
    assert audit_command([a, c]) == 1
    line = "different trajectories: step 5, loss is 1.0 in the first run and nan in the second\n"
    assert line in capsys.readouterr().out
    assert audit_command([a, c, "--json"]) == 1
    out = json.loads(capsys.readouterr().out)
    assert not out["same"] and len(out["runs"]) == 2
    assert out["difference"] == {"step": 5, "field": "loss", "a": 1.0, "b": None}


def test_the_shares_are_those_with_which_all_steps_were_committed() -> None:
    def shares(changed_after: int, groups: tuple[int, ...]) -> tuple[int, int] | None:
        run = FakeRun(accumulation="float")
        run.start(0, 1)
        run.run(to=changed_after).t += 1
        for group in groups:
            run.emit("shares", group, shares=[3, 1])
        return audit(with_shares(run.run(to=8).end(), [2, 1])).shares

    assert [shares(0, ()), shares(0, (0, 1)), shares(4, (0, 1))] == [(2, 1), (3, 1), None]


def test_a_stream_has_no_number_of_steps(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = FakeRun(steps=OPEN_ENDED_STEPS + 2)
    run.start(0)
    run.run(to=4).emit("change", 0, step=4, changes={"steps": [OPEN_ENDED_STEPS + 2, OPEN_ENDED_STEPS + 3]})
    assert audit_command([write(tmp_path, run.events)]) == 0
    out = capsys.readouterr().out
    assert "4 of ? (not finished)" in out and "steps from 2 epochs to 3 epochs" in out, out


def test_a_comparison_says_if_the_accumulation_differs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def stored(name: str, shares: list[int] | None, salt: float = 0.0, accumulation: str = "float") -> str:
        run = FakeRun(accumulation=accumulation)
        run.start(0, 1)
        run.salt = salt
        return write(tmp_path / name, with_shares(run.run(to=8).end(), shares))

    first, order = stored("first", [2, 1]), "the first adds gradients in the order of 2 groups with 1 rank"
    for other, code, ending in [
        (stored("equal", [1, 2]), 0, "all bitwise identical"),
        (stored("faulty", [2, 1], 1e-9), 1, "in the second"),
        (stored("ranks", [1, 2], 1e-9), 1, f"{order}, and the second in the order of 1 group with 2 ranks"),
        (stored("free", None, 1e-9), 1, f"{order}, and the second in no fixed order"),
        (stored("exact", None, 1e-9, "exact"), 1, "is 'float' in the first run and 'exact' in the second"),
    ]:
        assert audit_command([first, other]) == code
        assert capsys.readouterr().out.endswith(f"{ending}\n")


def test_invalid_arguments_and_unreadable_runs_are_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "empty").mkdir()
    timeless = write(tmp_path / "timeless", [{"v": 1, "t": "x", "kind": "end"}])
    for args in (["nowhere"], [str(tmp_path / "empty")], [timeless], ["--wrong"], []):
        assert audit_command(args) == 2
        assert capsys.readouterr().err
    assert audit_command(["--help"]) == 0


def test_a_partial_line_and_unknown_events_are_skipped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    events = [{**e, "extra": 1} for e in killed_run()]
    events += [{"v": 9, "t": 101.0, "kind": "of the future"}, {"v": 1, "t": 101.0, "kind": ["odd"]}]
    run = write(tmp_path / "a", events)
    with (tmp_path / "a" / "events" / "g2.life3.jsonl").open("a") as f:
        f.write('{"v":1,"t":107.1,"kind":"unit","gro')
    assert audit_command([run]) == 0
    assert "all checks passed" in capsys.readouterr().out


def test_a_run_that_never_started(tmp_path: Path) -> None:
    a = audit([{"v": 1, "t": 1.0, "kind": "launch", "groups": 3}])
    assert (a.steps, a.committed_steps, a.finished, a.goodput, a.final_loss) == (0, 0, False, None, None)


# --- Curves ----------------------------------------------------------------------------------------


def test_the_incident_table_shows_every_incident() -> None:
    console = Console(width=120, record=True, file=io.StringIO())
    console.print(incident_table(audit(killed_run())))
    assert console.export_text().splitlines()[-1].split() == ["4", "kill", "g2", "2.50", "0.50", "5.00", "1.00", "1"]


def test_the_manual_explains_the_reported_metrics(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert audit_command([write(tmp_path / "a", killed_run())]) == 0
    printed = capsys.readouterr().out
    assert docs_command(["operations"]) == 0
    manual = capsys.readouterr().out
    for metric in ("goodput", "microbatches redone", "committed twice", "detect", "re-form", "gap", "heal"):
        assert metric in printed and f"| {metric} |" in manual
