"""Tests of the audit's compact storage and indexes, and of how it reads and reports damaged events."""

import math
import random
from collections import Counter
from pathlib import Path

import pytest
from fake_run import FakeRun, killed_rounds, killed_run, pick, write_run

from outlast.audit import audit, audit_command, record_store
from outlast.audit.range_set import RangeSet, overlap, union
from outlast.audit.records import Committed, read_record
from outlast.audit.run_model import read_run
from outlast.audit.timeline import Timeline
from outlast.core.events import to_ranges


def test_range_sets_behave_like_sets() -> None:
    rng = random.Random(0)
    for _ in range(300):
        sets = [set(rng.sample(range(12), rng.randint(0, 12))) for _ in range(3)]
        a, b, c = map(RangeSet, sets)
        assert (list(a), len(a), str(a)) == (sorted(sets[0]), len(sets[0]), to_ranges(sets[0]))
        assert a == sets[0] == {n for n in range(-1, 13) if n in a}
        assert a.without(b) == RangeSet(sets[0] - sets[1])
        counts = Counter(n for numbers in sets for n in numbers)
        assert union([a, b, c]) == RangeSet(counts)
        assert overlap([a, b, c]) == RangeSet(n for n in counts if counts[n] > 1)


@pytest.mark.parametrize("block_records", [1, 3])
def test_records_and_verdicts_do_not_depend_on_the_block_size(block_records: int, monkeypatch: pytest.MonkeyPatch):
    runs = [killed_run(), killed_rounds()]
    expected = [audit(events) for events in runs]
    monkeypatch.setattr(record_store, "BLOCK_RECORDS", block_records)
    assert [audit(iter(events)) for events in runs] == expected
    for events in runs:
        records = [parsed[0] for parsed in map(read_record, events) if parsed]
        for incarnation in read_run(events).incarnations:
            assert list(incarnation) == [r for r in records if r.life == incarnation.name]
            for t in range(99, 122):
                later = [r for r in records if r.life == incarnation.name and isinstance(r, Committed) and r.t > t]
                assert list(incarnation.after(Committed, t)) == later


def test_the_timeline_finds_the_incarnations_that_ran_at_a_time() -> None:
    rng, fake = random.Random(0), FakeRun()
    for _ in range(37):
        fake.t, group = rng.randrange(50), rng.randrange(5)
        fake.start(group)
        fake.t += rng.randrange(20)
        fake.emit("exit", group, code=0)
    run = read_run(fake.events)
    timeline = Timeline(run)
    for t in range(-1, 71):
        assert timeline.running(t, t + 3) == [x for x in run.incarnations if x.first_t <= t + 3 and x.last_t > t]
    assert Timeline(read_run([])).running(0) == []


def test_damaged_lines_are_skipped_and_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    write_run(tmp_path, killed_run())
    file = tmp_path / "events" / "g0.life1.jsonl"
    file.write_bytes(b"[" * 5000 + b"\n\xff\n" + file.read_bytes())
    assert audit_command([str(tmp_path)]) == 0
    out, err = capsys.readouterr()
    assert "all checks passed" in out and err.count("\n") == 1
    assert f"skipped 2 damaged events, the first: {file}, line 1" in err


@pytest.mark.parametrize("values", [(math.inf, -math.inf), (1e308, 1e308)])
def test_durations_that_cannot_be_summed_are_violations(values: tuple[float, float]) -> None:
    events = killed_run()
    pick(events, "unit", 0)["seconds"], pick(events, "unit", 1)["seconds"] = values
    assert "expected a finite number of seconds" in audit(events).broken[0]


def test_the_report_shows_text_literally(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text, shown = "[bold]:smile:\x1b[2J", r"[bold]:smile:\x1b[2J"
    events = killed_run()
    for digest in (e for e in events if e["kind"] == "digest"):
        digest["sha256"] = "[/]\ud800"
    pick(events, "unit", group=2, step=4)["hash"] = text
    write_run(tmp_path / text, events)
    assert audit_command([str(tmp_path / text)]) == 1
    out = capsys.readouterr().out
    assert "\x1b" not in out and out.count(shown) == 2 and r"[/]\ud800" in out
