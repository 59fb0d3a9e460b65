"""One damaged event stops neither the dashboard, the launcher nor alerts, and quoted text controls no terminal."""

import json
import random
from pathlib import Path
from typing import Any

import pytest
from fake_run import Event, FakeRun, killed_rounds, killed_run, pick, plain_run, write_run

from outlast.core.events.checks import EventChecker
from outlast.errors import error_line
from outlast.launch.console import screen as console
from outlast.launch.event_loop import EventLoop
from outlast.tools.alerts.process import as_json
from outlast.tools.alerts.rules import AlertRules
from outlast.tools.dashboard.chart_data import StepRange, build_charts
from outlast.tools.dashboard.event_reader import EventChunkReader
from outlast.tools.dashboard.incidents import incidents_between
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.dashboard.status import run_status
from outlast.utils.messages.log import logger
from outlast.utils.messages.plain_text import escape_controls

MISSING = object()
WRONG_VALUES = (
    *(MISSING, None, True, -1, 4_000_000_000, 10**400, 1e300, float("nan"), float("inf"), "", "g", "\ud800\x1b[2J"),
    *([], [[]], [10**400], {}, {"": None}, {"x": "0"}, {"g0:a": "0-4000000000"}, {"g" + "9" * 5000: "0"}),
)


def one_of_each_kind() -> list[Event]:
    """Return a valid event of every kind and variant that live readers use."""
    run = FakeRun()
    run.start(0)
    run.events[-1] |= {"host": "a", "shares": [2, 1], "max_groups": 6}
    run.emit("shares", 0, shares=[2, 1], max_groups=2)
    run.emit("batch", 0, step=0, global_batch_size=8)
    run.emit("quorum", 0, step=1, members={"g0:life1": [0, ""]}, hosts={"g0:life1": "a"})
    run.emit("launch", groups=3)
    run.emit("spawn", group=0, pid=1)
    run.emit("validation", 0, step=1, loss=1.0)
    run.emit("evaluation", 0, step=1, values={"eval_loss": 1.0}, monitor="eval_loss", greater_is_better=False)
    run.emit("stop", members=["g0:life1"], signal="SIGTERM", reason_code="preemption")
    run.emit("prompts", 0, step=1, texts={"a": "b"})
    run.emit("checkpoint", 0, action="save", step=1, path="step-00000001")
    run.emit("checkpoint", 0, action="fail", step=1, path="s3://a", why="denied", store=True)
    run.emit("undo", 0, step=1, machine="a")
    run.emit("wrong", 0, machine="a")
    run.emit("suspect", 0, machine="a", steps=[1, 1])
    run.emit("left_out", 0, step=1, member="g0:life1", host="a", reason="a", follows=True)
    run.emit("taken_back", 0, step=1, member="g0:life1", host="a")
    run.emit("chaos", action="stop", target="g0.1", pid=1)
    run.emit("died", group=0, pid=1, code=1, restart_in=None, reason="a")
    run.emit("lighthouse", action="died")
    run.emit("join", groups=[3])
    run.emit("leave", groups=[3])
    run.emit("end", code=1, reason="a")
    kinds = ("unit", "commit", "quorum", "plan", "retry", "heal", "exit")
    return [*run.events, *(pick(killed_run(), kind) for kind in kinds), pick(killed_rounds(), "commit")]


def encode(event: Event) -> bytes:
    return json.dumps(event, separators=(",", ":")).encode()


def test_intact_events_are_accepted() -> None:
    for events in (one_of_each_kind(), killed_run(), killed_rounds(), plain_run()):
        checker = EventChecker()
        for event in events:
            checker.check(event)


def test_a_jump_in_steps_is_accepted_once_it_is_confirmed() -> None:
    checker, commit = EventChecker(), pick(killed_run(), "commit")
    with pytest.raises(ValueError, match="commits step 5000000"):
        checker.check(commit | {"step": 5_000_000})
    checker.check(commit | {"step": 5_000_001})


@pytest.mark.parametrize("intact", one_of_each_kind(), ids=lambda event: event["kind"])
def test_no_field_value_breaks_a_reader(intact: Event) -> None:
    rng, others = random.Random(0), [pick(killed_run(), kind) for kind in ("start", "commit")]
    for name in sorted(intact.keys() - {"v", "t", "kind", "rank"}):
        shown = rng.sample(range(len(WRONG_VALUES)), 2)  # charts take too long to build for all values
        for i, value in enumerate(WRONG_VALUES):
            event = {key: old for key, old in (intact | {name: value}).items() if old is not MISSING}
            state = RunState()
            state.add_lines("g0.life1", [*map(encode, others), encode(event)])
            json.dumps(run_status(state, 110.0), allow_nan=False)
            if i in shown:
                json.dumps(build_charts(state, StepRange(), 110.0), allow_nan=False)
            try:
                EventChecker().check(event)
            except ValueError:
                continue
            progress, rules = console.Progress(), AlertRules(60, 1, 0.0)
            for each in (*others, event) if event["kind"] != "launch" else ():  # the launcher reads only its own
                progress.add(each)
                assert all(as_json(Path("run"), alert)["text"].isprintable() for alert in rules.on_event(each))
            progress.line(110.0)


DAMAGE: dict[str, Any] = {
    "huge step": {"step": 4_000_000_000},
    "huge range": {"key": "other", "by": {"g0:life1": "0-4000000000"}},
    "wrong type": {"key": "other", "tokens": "many"},
    "nesting": b'{"v":1,"t":1,"kind":"checkpoint","x":' + b"[" * 100_000 + b"]" * 100_000 + b"}",
    "invalid UTF-8": b"\xff\xfe\x80",
}


@pytest.mark.parametrize("name", DAMAGE)
def test_a_damaged_event_is_skipped_and_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    loop, events, damage = EventLoop(tmp_path, console.Screen()), killed_run(), DAMAGE[name]
    commit = pick(events, "commit", group=0, step=4)
    write_run(tmp_path, events)
    incidents = incidents_between(tmp_path, 103.0, 130.0)
    file, line = (
        tmp_path / "events" / "g0.life1.jsonl",
        damage if isinstance(damage, bytes) else encode(commit | damage),
    )
    file.write_bytes(file.read_bytes().replace(encode(commit), line + b"\n" + encode(commit)))

    loop.read_events()
    loop.close()
    assert loop.progress.step == 8
    assert capsys.readouterr().out.count("skipped a damaged event in events/g0.life1.jsonl") == 1

    state = RunState()
    for source, lines, _ in EventChunkReader(tmp_path).read():
        state.add_lines(source, lines)
    status = run_status(state, 130.0)
    assert (status["step"], state.num_damaged) == (8, 1) and "g0.life1.jsonl" in status["damaged"]
    assert incidents_between(tmp_path, 103.0, 130.0) == incidents != []


def test_quoted_controls_do_not_reach_the_console(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "PLAIN_INTERVAL_S", 0.0)
    text, loop = "\x1b[31mrow\x1b[0m é\x1b]0;a\x07\x9b\r\u202e", EventLoop(tmp_path, console.Screen())
    loop.log(text)
    loop.emit("died", group=0, code=1, reason=text)
    loop.screen.show(loop.progress)
    loop.close()
    logger.info(text)
    lines = [*capsys.readouterr().out.splitlines(), error_line(text)]
    assert len(lines) == 4 and all(line.endswith(r"row é\x1b]0;a\x07\x9b\r\u202e") for line in lines)
    assert escape_controls("a\tb\nc\ud800") == "a\tb\nc\\ud800"
