"""When an exception of a script with its own loops ends its launch, and what begins the count of failures anew."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from outlast.launch.console.traceback_dedup import FIRST_LINE, TracebackDeduplicator
from outlast.launch.replicas.restart_count import RestartCount
from outlast.launch.replicas.restart_policy import Failure, FailureStreak, after_exit
from outlast.programs.records import script_sources


def failure(text: str, statement: str = "evaluate()", file: str = "train.py") -> Failure:
    tracebacks = TracebackDeduplicator([])
    tracebacks.feed([FIRST_LINE, f'  File "{file}", line 9, in <module>', f"    {statement}", "    ~~~^^", text])
    return Failure(1, step=21, commits=10, raised=tracebacks.last, program="first")


def outcome(*failures: Failure) -> str:
    streak = FailureStreak()
    for each in failures:
        streak = streak.add(each)
    return after_exit(1, streak).outcome


TYPO = failure("NameError: name 'val_los' is not defined")


@pytest.mark.parametrize(
    "each",
    [
        TYPO,
        failure("FileNotFoundError: [Errno 2] No such file or directory: 'vall.json'"),
        failure("BadLabel: 11", "raise BadLabel(label)"),
        failure("RuntimeError: no samples", "raise RuntimeError('no samples')"),
    ],
)
def test_the_second_occurrence_of_a_mistake_ends_the_launch(each: Failure) -> None:
    assert [outcome(each), outcome(each, each)] == ["restart", "given up"]


@pytest.mark.parametrize(
    "each",
    [
        failure("torch.OutOfMemoryError: CUDA out of memory"),
        failure("RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED"),
        failure("RuntimeError: DataLoader worker exited", "raise RuntimeError(", "/lib/site-packages/torch/loader.py"),
        failure("ConnectionResetError: [Errno 104] Connection reset by peer"),
        failure("OSError: [Errno 5] Input/output error"),
        failure("MemoryError"),
    ],
)
def test_an_error_of_the_host_gets_all_attempts(each: Failure) -> None:
    assert [outcome(*[each] * 5), outcome(*[each] * 6)] == ["restart", "given up"]


def test_progress_an_edit_or_another_place_begins_a_new_count() -> None:
    others = replace(TYPO, step=99), replace(TYPO, program="second"), failure("NameError: x", file="other.py")
    assert [outcome(TYPO, other) for other in others] == ["restart"] * 3
    assert outcome(*[failure("MemoryError")] * 5, replace(failure("MemoryError"), program="second")) == "restart"


def test_an_edit_between_launches_begins_a_new_count(tmp_path: Path) -> None:
    counts = []
    for code in ("first", "first", "second"):
        (tmp_path / script_sources.NAME).write_text(json.dumps({"trained": {"train.py": code}}))
        count = RestartCount(tmp_path)
        counts.append(count.add("", 1, count.read(""))[0])
    assert counts == [1, 2, 1]
