"""The events that the launcher reads from the run directory."""

from pathlib import Path

from outlast.core.events import EventLog, last_commit
from outlast.launch.console.screen import Screen
from outlast.launch.event_loop import EventLoop


def test_last_commit_is_found_before_long_or_truncated_events(tmp_path: Path) -> None:
    assert last_commit(tmp_path) == 0
    for source, steps in {"g0.a": (1, 2, 3), "g1.b": (2,), "g2.c": ()}.items():
        log = EventLog(tmp_path, source)
        for step in steps:
            log.emit("commit", step=step)
        log.emit("unit", text='"kind":"commit"', padding="x" * 3_000_000)  # as long as a step of 10,000 microbatches
        log.close()
    with (tmp_path / "events" / "g0.a.jsonl").open("a") as f:
        f.write('{"v":1,"t":9.0,"kind":"commit","step":')  # the process died mid-write
    assert last_commit(tmp_path) == last_commit(tmp_path, "round") == 3
    EventLog(tmp_path, "g3.d").emit("commit", step=40, round=10)
    assert (last_commit(tmp_path), last_commit(tmp_path, "round")) == (40, 10)


def test_event_loop_ignores_events_of_past_incarnations(tmp_path: Path) -> None:
    for number in range(3):
        EventLog(tmp_path, f"g0.{number}").emit("commit", step=1)
    loop = EventLoop(tmp_path, Screen())
    assert loop.tail.read() == []
    loop.emit("join", groups=[4])
    assert loop.progress.groups == {4}
    for life in ("a", "b"):
        log = EventLog(tmp_path, f"g4.{life}", group=4, life=life, seconds=1.0)
        log.emit("heal", step=2)
        assert [e["kind"] for e in loop.tail.read()] == ["heal"]
        loop.tail.mark_finished(f"g4.{life}")
        log.emit("heal", step=3)
    assert loop.tail.read() == []
    loop.close()


def test_groups_of_other_launchers_are_not_counted_as_local(tmp_path: Path) -> None:
    loop = EventLoop(tmp_path, Screen())
    loop.emit("launch", first=0, groups=1)
    other = EventLog(tmp_path, "launch.other")
    other.emit("launch", first=100, groups=2)
    other.emit("join", groups=[102])
    EventLog(tmp_path, "g0.a").emit("quorum", step=1, members={"g0:a": [0, ""], "g100:b": [0, ""]})
    loop.read_events()
    assert loop.progress.groups == {0} and loop.progress.line(0.0).endswith("groups 2")
    loop.close()
