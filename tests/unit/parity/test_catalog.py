"""The catalog test fails for each way in which an entry can break its rule."""

from dataclasses import replace

import pytest
import torch
from catalog.expectations import EXCEPTIONS
from catalog.verdict import FAULT_STEP_LINE, Outcome, Status, judge
from manual import page_text

WHOLE = Outcome(0, FAULT_STEP_LINE, {"weight": torch.ones(2)}, [{"loss": 1.0, "step": 1}])
RESUMED = replace(WHOLE, output="resumed from step 3")
HEALTHY = {"plain": WHOLE, "undisturbed": WHOLE, "stopped": Outcome(143), "resumed": RESUMED}
ROUNDED, WRONG = {"weight": torch.ones(2) + 2**-23}, {"weight": torch.ones(2) + 1e-3}
RANDOM = replace(WHOLE, weights=WRONG, draws_random_numbers=True)


def status(**outcomes: Outcome) -> Status:
    return judge("callback/ModelPruning", **HEALTHY | outcomes).status


def test_only_rounding_and_random_numbers_excuse_a_difference_from_the_plain_run() -> None:
    assert status() == status(plain=replace(WHOLE, weights=ROUNDED)) == status(plain=RANDOM) == Status.SURVIVES
    assert status(plain=replace(WHOLE, weights=WRONG)) == status(plain=replace(WHOLE, logs=[])) == Status.FAILED


@pytest.mark.parametrize(
    "change",
    [{"weights": ROUNDED}, {"weights": {}}, {"logs": [{"loss": 1.0 + 1e-12, "step": 1}]}, {"output": ""}, {"code": 1}],
)
def test_a_restart_must_resume_and_change_no_bit(change: dict) -> None:
    assert status(plain=RANDOM, resumed=replace(RESUMED, **change)) == Status.FAILED


@pytest.mark.parametrize("run", ["undisturbed", "stopped", "resumed"])
def test_an_entry_that_survives_must_get_no_warning(run: str) -> None:
    def after(line: str) -> Status:
        return status(**{run: replace(HEALTHY[run], output=f"\n{line}\n{HEALTHY[run].output}")})

    assert after("warning: ModelPruning") == Status.FAILED
    assert after("warning: outlast was tested with") == Status.SURVIVES


@pytest.mark.parametrize(
    ("code", "prefix", "expected"), [(0, "warning:", Status.WARNED), (2, "outlast:", Status.REJECTED)]
)
def test_an_entry_that_does_not_survive_must_be_named_early(code: int, prefix: str, expected: Status) -> None:
    def after(output: str) -> Status:
        return status(undisturbed=replace(WHOLE, code=code, output=output), resumed=Outcome(2))

    assert after(f"{prefix} ModelPruning") == expected
    assert after(f"{prefix} something else") == after(f"{FAULT_STEP_LINE}\n{prefix} ModelPruning") == Status.FAILED


def test_the_manual_lists_the_exceptions() -> None:
    page = page_text("supported")
    assert [entry for entry in EXCEPTIONS if f"`{entry.partition('/')[2]}`" not in page] == []
