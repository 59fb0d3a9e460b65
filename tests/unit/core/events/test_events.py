"""Reading event files: every reader returns the intact events, whatever lies between them."""

import contextlib
import json
import random
import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from outlast.core import events
from outlast.core.events import EventTail, from_ranges, iter_events, last_commit, parse_events, to_ranges

DAMAGED = (
    b"[" * 100_000 + b"]" * 100_000,
    b'{"v":1,"t":1,"kind":"commit","x":' + b"[" * 100 + b"]" * 100 + b"}",
    b'{"v":1,"t":1,"kind":"commit","step":' + b"9" * 5000 + b"}",
    b'{"v":1,"t":' + b"9" * 400 + b',"kind":"commit"}',
    b'{"v":1,"t":NaN,"kind":"commit"}',
    b'{"v":1,"t":true,"kind":"commit"}',
    b'{"v":1,"t":1,"kind":["commit"]}',
    b'{"v":1,"t":1,"kind":"\xff"}',
    b'{"v":1,"t":1,"kind":"commit","st',
    b"\0" * 300,
    b"7",
)


def encode(event: dict[str, Any]) -> bytes:
    return json.dumps(event, separators=(",", ":")).encode()


def commit(step: int, padding: int = 0) -> dict[str, Any]:
    return {"v": 1, "t": step, "kind": "commit", "step": step, "x": "[" * padding}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "events").mkdir()
    return tmp_path / "events" / "g0.a.jsonl"


@pytest.mark.parametrize("line", DAMAGED, ids=range(len(DAMAGED)))
def test_a_damaged_line_is_skipped_and_reported(file: Path, line: bytes) -> None:
    file.write_bytes(b"\n".join([encode(commit(1)), line, encode(commit(2)), line, b'{"unfinished']))
    reported: list[Path] = []
    assert list(iter_events(file, lambda path, _: reported.append(path))) == [commit(1), commit(2)]
    assert reported == [file, file]
    assert last_commit(file.parents[1]) == 2


@pytest.mark.parametrize("seed", range(20))
def test_readers_agree_for_any_line_lengths_and_writes(file: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = random.Random(seed)
    for name, value in {"MAX_EVENT_BYTES": 100, "_FIRST_BLOCK_BYTES": 1, "BLOCK_BYTES": rng.randint(1, 300)}.items():
        monkeypatch.setattr(events, name, value)
    written = [commit(step, rng.choice([0, 54, 55, 56, 57, 58, 400])) for step in range(1, 30)]
    expected = [event for event in written if len(encode(event)) <= 100]
    data = b"".join(encode(event) + b"\n" for event in written) + encode(commit(99))
    tail, followed, end = EventTail(file.parents[1]), list[dict[str, Any]](), 0
    while end < len(data):
        end += rng.randint(1, 200)
        file.write_bytes(data[:end])
        followed += tail.stream()
    assert followed == list(iter_events(file)) == expected
    assert last_commit(file.parents[1]) == expected[-1]["step"]


@pytest.mark.parametrize("step", [4_000_000_000, -1, "3", None])
def test_the_last_commit_is_not_a_damaged_one(file: Path, step: Any) -> None:
    file.write_bytes(encode(commit(2_000_000)) + b"\n" + encode(commit(3) | {"step": step}) + b"\n")
    assert last_commit(file.parents[1]) == 2_000_000


def test_mutated_lines_never_raise() -> None:
    rng, line = random.Random(0), encode(commit(1) | {"by": {"g0:a": "0-3"}, "samples": [0, 8]})
    for _ in range(3000):
        begin = rng.randrange(len(line))
        noise = rng.choice([rng.randbytes(2), b"", b"[" * 2000, b"9" * 400, b"e999", b'"', b"\\", b"null"])
        for event in parse_events([line[:begin] + noise + line[begin + rng.randrange(4) :]]):
            assert isinstance(event["kind"], str) and 0 <= event["t"] < events.MAX_TIME


def test_a_stream_merges_files_by_time_without_holding_them(file: Path) -> None:
    for i in range(3):
        lines = (encode(commit(step) | {"x": "x" * 2000}) + b"\n" for step in range(i, 3000, 3))
        file.with_stem(f"g{i}.a").write_bytes(b"".join(lines))
    tracemalloc.start()
    try:
        steps = [event["step"] for event in EventTail(file.parents[1]).stream()]
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert steps == list(range(3000))
    assert peak_bytes < file.stat().st_size / 2


def test_ranges_round_trip() -> None:
    rng = random.Random(0)
    for _ in range(500):
        numbers = {n for n in range(rng.randrange(40)) if rng.random() < 0.6}
        assert from_ranges(to_ranges(numbers), 40, len(numbers)) == numbers


def test_any_text_is_rejected_or_parsed_within_the_limits() -> None:
    rng = random.Random(0)
    for _ in range(5000):
        text = "".join(rng.choices([*"0123456789--,,, +_²٣", "9" * 12, "9" * 5000], k=rng.randrange(7)))
        with contextlib.suppress(ValueError):
            assert all(0 <= n < 100 for n in from_ranges(text, limit=100))
        with contextlib.suppress(ValueError):
            assert len(from_ranges(text, max_count=50)) <= 50


@pytest.mark.parametrize("text", ["-3", "3-1", "1,,2", "²"])
def test_malformed_ranges_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="range"):
        from_ranges(text)


def test_ranges_may_overlap_and_come_in_any_order() -> None:
    rng = random.Random(0)
    for _ in range(500):
        pairs = [sorted(rng.choices(range(30), k=2)) for _ in range(rng.randrange(5))]
        numbers = {n for first, last in pairs for n in range(first, last + 1)}
        assert from_ranges(",".join(f"{first}-{last}" for first, last in pairs), max_count=len(numbers)) == numbers
