"""Deduplication of tracebacks."""

from outlast.launch.console.traceback_dedup import ExceptionInfo, TracebackDeduplicator
from outlast.launch.replicas import restart_policy


def test_repeated_and_truncated_tracebacks_are_shown_once() -> None:
    trace = [
        "Traceback (most recent call last):",
        '  File "a.py", line 1, in <module>',
        "    f()",
        '  File "a.py", line 9, in f',
        "    raise ValueError(x)",
    ]
    shown: list[ExceptionInfo] = []
    first, second, third = (TracebackDeduplicator(shown) for _ in range(3))
    assert first.feed(["hello", *trace]) == ["hello"]
    assert first.feed(["ValueError: 1", "bye"]) == [*trace, "ValueError: 1", "bye"]
    assert second.feed([*trace, "ValueError: 2"]) == ["ValueError: 2  (same traceback as above)"]
    assert third.feed(trace[:3]) == third.end() == []
    assert third.feed([trace[0], "  File other"]) == [] and third.end() == [trace[0], "  File other"]
    assert restart_policy.check_common_error([first.last, second.last])
    assert not restart_policy.check_common_error([first.last, third.last]) and not restart_policy.check_common_error([])
