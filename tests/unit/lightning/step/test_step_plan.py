"""The plan of a Lightning step gives each batch to exactly one microbatch, or to every process."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from outlast.lightning.step.plan import Action, StepConditions, plan_step


@st.composite
def any_conditions(draw: st.DrawFn) -> StepConditions:
    """Draw the conditions that a `Session` can have."""
    is_semi_sync = draw(st.booleans())
    num_ranks = 1 if is_semi_sync else draw(st.integers(1, 3))
    has_rank_loop = num_ranks > 1 and draw(st.booleans())
    multiplier = 1 if has_rank_loop else draw(st.integers(1, 3))
    accumulation = multiplier * draw(st.integers(1, 4))
    return StepConditions(
        num_batches=draw(st.integers(0, accumulation)),
        accumulation=accumulation,
        is_replicated=num_ranks > 1 or draw(st.booleans()),
        num_ranks=num_ranks,
        has_rank_loop=has_rank_loop,
        multiplier=multiplier,
        is_data_parallel=has_rank_loop or (not is_semi_sync and draw(st.booleans())),
        is_exact=draw(st.booleans()),
        is_semi_sync=is_semi_sync,
        is_sequential=draw(st.booleans()),
        is_reduced=draw(st.booleans()),
    )


@given(any_conditions())
def test_the_rows_and_the_microbatches_agree(conditions: StepConditions) -> None:
    plan = plan_step(conditions)
    by_row = {slot: (i, rank) for i, batch in enumerate(plan.batches) for rank, slot in enumerate(batch.slots)}
    by_row.pop(None, None)
    assert len(plan.microbatches) == conditions.accumulation * conditions.num_ranks
    assert by_row == {slot: contents for slot, contents in enumerate(plan.microbatches) if contents}
    assert len(by_row) == plan.num_shared * (1 if plan.sums_by_rank else conditions.num_ranks)


@given(any_conditions())
def test_the_shared_batches_come_first(conditions: StepConditions) -> None:
    plan = plan_step(conditions)
    assert len(plan.batches) == conditions.num_batches
    for i, batch in enumerate(plan.batches):
        assert (i < plan.num_shared) == (batch.action is not Action.COMPUTE_IN_ORDER) == (batch.slots[0] is not None)


@given(any_conditions())
def test_each_batch_gets_the_weight_that_lightning_gives_it(conditions: StepConditions) -> None:
    """The run divides by the scale and the number of microbatches, and `averages` by the number of shares."""
    plan = plan_step(conditions)
    num_averages = sum(batch.averages for batch in plan.batches)
    is_left_to_the_run = plan.num_shared == conditions.num_batches
    assert num_averages == (not is_left_to_the_run and (plan.sums_by_rank or plan.num_shares > 1))
    if plan.num_shared and not conditions.is_semi_sync:
        assert plan.loss_scale * plan.num_shared == pytest.approx(plan.num_shares if is_left_to_the_run else 1)


@given(any_conditions())
def test_the_residual_is_added_and_never_averaged(conditions: StepConditions) -> None:
    batches = plan_step(conditions).batches
    if batches:
        first = [batch.adds_residual for batch in batches].index(True)
        assert not any(batch.averages or batch.action is not Action.COMPUTE_IN_ORDER for batch in batches[first + 1 :])


@given(any_conditions())
def test_the_number_of_processes_changes_no_sum(conditions: StepConditions) -> None:
    def arithmetic(is_replicated: bool) -> object:
        plan = plan_step(replace(conditions, is_replicated=is_replicated))
        rows = [replace(batch, action=None, checks_independence=False) for batch in plan.batches]
        return replace(plan, batches=rows)

    assert arithmetic(is_replicated=True) == arithmetic(is_replicated=False)


@pytest.mark.parametrize(
    "is_exact, expected",
    [
        (True, [(0, 0), (0, 1), (1, 0), (1, 1), None, None]),
        (False, [(0, 0), (1, 0), None, (0, 1), (1, 1), None]),
    ],
)
def test_float_accumulation_keeps_a_ranks_batches_together(is_exact: bool, expected: list[object]) -> None:
    short_step = StepConditions(2, 3, is_replicated=True, num_ranks=2, has_rank_loop=True, is_exact=is_exact)
    assert [*plan_step(short_step).microbatches] == expected


@pytest.mark.parametrize("has_rank_loop, first_slots", [(True, (0, None)), (False, (0, 1))])
def test_a_sequential_step_shares_only_its_first_batch(has_rank_loop: bool, first_slots: tuple[object, ...]) -> None:
    conditions = StepConditions(2, 2, is_replicated=True, num_ranks=2, has_rank_loop=has_rank_loop, is_sequential=True)
    assert [batch.slots for batch in plan_step(conditions).batches] == [first_slots, (None, None)]


def test_a_multiplied_step_that_has_fallen_back_has_a_share_for_each_rank() -> None:
    batches = plan_step(StepConditions(6, 6, multiplier=3, is_data_parallel=True, is_reduced=True)).batches
    assert [i for i, batch in enumerate(batches) if batch.begins_share] == [0, 2, 4]
    assert [i for i, batch in enumerate(batches) if batch.averages] == [5]
