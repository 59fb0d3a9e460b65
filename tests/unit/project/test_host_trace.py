"""The traces of bench/faults/preemptions.py, and the capacity against which it measures."""

from pathlib import Path

import pytest

from bench.faults.host_trace import HOUR_S, Change, Trace, TraceError, draw_trace, read_trace

TWO_HOSTS = Trace([Change(0, 0, True), Change(0, 1, True), Change(4, 1, False), Change(7, 1, True)], duration_s=10)


def write_trace(directory: Path, text: str) -> Path:
    path = directory / "trace.csv"
    path.write_text(text)
    return path


@pytest.mark.parametrize(("until_s", "expected"), [(0, 0), (4, 8), (5, 9), (10, 17), (12, 21)])
def test_the_capacity_is_the_time_that_hosts_were_live(until_s: float, expected: float) -> None:
    assert TWO_HOSTS.host_seconds(until_s) == expected


def test_truncation_keeps_the_numbers_of_hosts() -> None:
    shortened = TWO_HOSTS.truncated(6)
    assert shortened.live_hosts() == [(0, 1), (0, 2), (4, 1)] and shortened.duration_s == 6
    assert TWO_HOSTS.truncated(99) == TWO_HOSTS


def test_a_new_node_takes_the_slot_of_a_removed_one(tmp_path: Path) -> None:
    path = write_trace(tmp_path, "1000,add,a\r\n1000,add,b\n\n5000,remove,b\n8000,add,c\n")
    trace = read_trace(path, num_hosts=2, seed=0)
    assert trace.live_hosts() == TWO_HOSTS.live_hosts() and trace.duration_s == 7
    assert trace.changes[1].host == trace.changes[2].host == trace.changes[3].host


def test_the_seed_chooses_the_pool_among_the_nodes(tmp_path: Path) -> None:
    path = write_trace(tmp_path, "0,add,a\n0,add,b\n1000,remove,a\n3000,remove,b\n")
    assert {read_trace(path, 1, seed).host_seconds(3) for seed in range(20)} == {1, 3}
    assert read_trace(path, 1, seed=5) == read_trace(path, 1, seed=5)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "has at most 0 nodes at once"),
        ("time,event,node\n", "line 1 is 'time,event,node': expected `milliseconds,"),
        ("0,add,a\n-5,add,b\n", "line 2 is '-5,add,b': expected `milliseconds,"),
        ("5,add,a\n4,add,b\n", "line 2 .* sort the lines by time"),
        ("0,add,a\n1,add,a\n", "line 2 .* already present"),
        ("0,remove,a\n", "line 1 .* isn't present"),
        ("0,add,a\n", "ends when the pool gets its first host"),
    ],
)
def test_an_invalid_trace_is_rejected_in_one_line(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(TraceError, match=message) as error:
        read_trace(write_trace(tmp_path, text), num_hosts=1, seed=0)
    assert "\n" not in str(error.value)


def test_a_missing_trace_is_named(tmp_path: Path) -> None:
    with pytest.raises(TraceError, match=r"can't read .*absent\.csv: No such file"):
        read_trace(tmp_path / "absent.csv", num_hosts=1, seed=0)


@pytest.mark.parametrize("num_hosts", [1, 2, 8, 32])
def test_a_drawn_trace_has_the_losses_and_the_live_hosts_of_bamboos(num_hosts: int) -> None:
    trace = draw_trace(num_hosts, seed=0)
    assert trace == draw_trace(num_hosts, seed=0) != draw_trace(num_hosts, seed=1)
    host_hours = trace.host_seconds(trace.duration_s) / HOUR_S
    assert trace.num_removals / host_hours == pytest.approx(0.61, rel=0.06)
    assert host_hours / 11 / num_hosts == pytest.approx(0.75, rel=0.06)
