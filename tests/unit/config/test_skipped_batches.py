"""The mapping from steps to global batches, compared with a list from which the skipped batches are removed."""

from collections.abc import Iterable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tiny_runs import tiny_config

from outlast.config.skipped_batches import MAX_NUMBER, SKIP_BATCHES, SkippedBatches, check_skip_change, parse_spans
from outlast.errors import ConfigError
from outlast.trainer.config import trajectory_fields

pairs = st.lists(st.tuples(st.integers(1, 30), st.integers(0, 5)).map(lambda p: (p[0], p[0] + p[1])), max_size=5)
STEPS = range(1, 41)


def text_of(spans: Iterable[tuple[int, int]]) -> str:
    return ",".join(f"{first}:{last}" for first, last in spans)


def without(items: Iterable[int], spans: Iterable[tuple[int, int]]) -> list[int]:
    """Return the items, except those at the given positions, counted from 1."""
    return [item for i, item in enumerate(items, 1) if not any(first <= i <= last for first, last in spans)]


def batches(skipped: SkippedBatches) -> list[int]:
    return [skipped.batch_of(step) for step in STEPS]


@given(pairs, pairs)
def test_steps_train_on_the_remaining_batches_in_order(
    first: list[tuple[int, int]], more: list[tuple[int, int]]
) -> None:
    parent, remaining = SkippedBatches.parse(text_of(first)), without(range(1, 200), first)
    assert batches(parent) == remaining[: len(STEPS)]
    branch = parent.with_steps(parse_spans(text_of(more), "--skip"))
    assert batches(branch) == without(remaining, more)[: len(STEPS)]
    assert SkippedBatches.parse(str(branch)) == branch


@given(pairs, pairs)
def test_first_changed_step(first: list[tuple[int, int]], second: list[tuple[int, int]]) -> None:
    a, b = SkippedBatches.parse(text_of(first)), SkippedBatches.parse(text_of(second))
    assert a.first_changed_step(b) == next((s for s in STEPS if a.batch_of(s) != b.batch_of(s)), None)


def test_a_huge_range_is_not_expanded() -> None:
    skipped = SkippedBatches.parse(f"9, 3:{MAX_NUMBER - 1}")
    assert (str(skipped), skipped.batch_of(2), skipped.batch_of(3)) == (f"3:{MAX_NUMBER - 1}", 2, MAX_NUMBER)


@pytest.mark.parametrize("text", ["0", "5:4", "3-5", "3:", ":3", "3,,4", "1:2:3", "-1", "²", "2147483648", "9" * 5000])
def test_malformed_values_are_rejected(text: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^data\.skip_batches has .{1,60}: expected a number from 1"):
        tiny_config(tmp_path, data={"skip_batches": text})


def test_semi_synchronous_training_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="needs synchronous training"):
        tiny_config(tmp_path, data={"skip_batches": "3"}, fault_tolerance={"semi_sync_method": "diloco"})


def test_only_runs_that_skip_have_it_in_their_fingerprint(tmp_path: Path) -> None:
    assert SKIP_BATCHES not in trajectory_fields(tiny_config(tmp_path))
    assert trajectory_fields(tiny_config(tmp_path, data={"skip_batches": "3"}))[SKIP_BATCHES] == "3"


def test_only_untrained_steps_may_change() -> None:
    check_skip_change({SKIP_BATCHES: ["2:3", "2:3,7"]}, 4)
    with pytest.raises(ConfigError, match="changes the data of step 5, but the run has trained 5 steps"):
        check_skip_change({SKIP_BATCHES: ["2:3", "2:3,7"]}, 5)
