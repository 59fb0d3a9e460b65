"""The epochs whose last step gets a checkpoint."""

import pytest

from outlast.programs.loops.epoch_ends import LONG_PAUSE_S, EpochEnds


def chosen(pauses_s: list[float], length: int | None = 6, passes: range = range(1, 7)) -> list[tuple[int, int]]:
    """Return the epochs and passes that get a checkpoint, given the pause after each epoch and the passes that step."""
    now = 0.0
    ends = EpochEnds(now)
    found = []
    for epoch, pause_s in enumerate(pauses_s):
        ends.on_entry(1, length, 0)
        found += [(epoch, num_passes) for num_passes in passes if ends.on_step([epoch + 1, num_passes], now)]
        ends.on_exit(1, passes.stop - 1)
        now += pause_s
    return found


def test_the_first_epoch_and_those_after_a_long_pause_are_chosen() -> None:
    assert chosen([1, 1, LONG_PAUSE_S + 1, LONG_PAUSE_S - 1, 1]) == [(0, 6), (3, 6)]


def test_the_last_update_counts_if_batches_are_left_over() -> None:
    assert chosen([1, 1], length=11, passes=range(4, 12, 4)) == [(0, 8)]


@pytest.mark.parametrize("length", [None, 1000])
def test_a_stream_or_a_loop_with_a_break_is_expected_to_end_as_before(length: int | None) -> None:
    assert chosen([LONG_PAUSE_S + 1] * 2, length) == [(1, 6)]


def test_the_outermost_loop_has_no_epochs() -> None:
    ends = EpochEnds(0.0)
    ends.on_entry(0, 1, 0)
    assert not ends.on_step([1], 0.0)


def test_a_loop_over_the_microbatches_of_a_step_is_no_epoch() -> None:
    ends = EpochEnds(0.0)
    ends.on_entry(1, 3, 0)
    is_chosen = []
    for step in (1, 2, 3):
        ends.on_entry(2, 4, 0)
        is_chosen.append(ends.on_step([1, step, 4], step * 2 * LONG_PAUSE_S))
        ends.on_exit(2, 4)
    assert is_chosen == [False, False, True]
