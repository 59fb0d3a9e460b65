"""Further loaders with workers, and further ways to read them."""

from functools import partial

import pytest
from cases import by_check
from loader_scripts import LOADERS, SCRIPTS, forever

from tests.system.programs.data import test_positions as system
from tests.unit.programs.data.test_positions import PAIRS, Capture, next_of, resume_after


@pytest.mark.parametrize(("loader", "script"), PAIRS[:: by_check(13, full=1)])
@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_restart_changes_no_bit(loader: str, script: str, is_persistent: bool, capsys: Capture) -> None:
    if is_persistent and loader in ("stream", "stateful_stream") and script == "with_validation":
        pytest.skip("plain runs differ: how far a stream's unequal workers have read at a `break` depends on timing")
    system.test_a_restart_changes_no_bit(loader, script, is_persistent, capsys)


def test_the_persistent_workers_of_two_equal_loaders_continue_after_both_have_ended() -> None:
    make = partial(LOADERS["accelerate"], 13, batch_size=2, num_workers=2, persistent_workers=True)
    assert resume_after(7, SCRIPTS["zip"], make)


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_workers_that_are_not_forked_resume(method: str) -> None:
    make = partial(LOADERS["shuffled"], 6, num_workers=1, persistent_workers=True, multiprocessing_context=method)
    assert resume_after(10, next_of(forever), make)
