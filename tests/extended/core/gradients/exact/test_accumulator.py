"""Tests of the gradient accumulators: order independence, and that each microbatch counts exactly once."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from outlast.core.gradients.exact.accumulator import (
    ExactAccumulator,
)
from outlast.core.gradients.float.float_accumulator import FloatAccumulator
from outlast.core.gradients.numerics.fixed_point_ranges import OutOfRangeError
from tests.unit.core.gradients.exact.test_accumulator import (
    BAD,
    add,
    distribute,
    exact_fields,
    flat_grad,
    make_microbatches,
    settle_together,
    splits,
    with_element,
)


@given(splits())
@settings(max_examples=25, deadline=None)
def test_float_sums_are_close_across_groupings_and_identical_across_holders(
    split: tuple[int, int, list[int], list[int]],
):
    count, seed, owners, order = split
    units = make_microbatches(count, seed)
    everyone = settle_together(distribute(FloatAccumulator, units, owners, order))
    plain = distribute(FloatAccumulator, units, [0] * count, range(count))[0].settle()
    assert len({exact_fields(totals) for totals in everyone}) == 1
    assert (everyone[0].loss, everyone[0].tokens) == (plain.loss, plain.tokens)  # the counters are still exact
    tolerance = count * 2**-23 * torch.stack([flat_grad(u).abs() for u in units]).sum(0) / (plain.tokens / 32)
    assert ((everyone[0].grad - plain.grad).abs() <= tolerance).all()


@given(splits(), st.integers(-30, 30), st.data())
@settings(max_examples=40, deadline=None)
def test_gradients_of_any_magnitude_give_the_same_accurate_mean_on_any_holders(
    split: tuple[int, int, list[int], list[int]], magnitude: int, data: st.DataObject
):
    """This holds even if only some holders learned of the new range before an attempt failed."""
    count, seed, owners, order = split
    units = [replace(u, grads=tuple(g * 10.0**magnitude for g in u.grads)) for u in make_microbatches(count, seed)]

    def settled(owners: Sequence[int], unaware: Collection[int]) -> list[Any]:
        holders = distribute(ExactAccumulator, units, owners, order)
        for attempt in range(3):
            if not isinstance((results := settle_together(holders))[0], OutOfRangeError):
                return results
            for i, sums in enumerate(holders):
                if (attempt or i not in unaware) and sums.rescale(results[i].limits):
                    for u in (u for u in order if owners[u] == i):
                        add(sums, u, units[u])
        raise AssertionError("the holders found no range")

    (alone,) = settled([0] * count, ())
    assert {exact_fields(totals) for totals in settled(owners, data.draw(st.sets(st.integers(0, 4))))} == {
        exact_fields(alone)
    }
    each = torch.stack([flat_grad(u).double() for u in units]) * 32 / alone.tokens
    assert (
        (alone.grad - each.sum(0)).abs() <= count * 2**-25 * 2 * each.abs().max() + 2**-23 * each.sum(0).abs()
    ).all()


@given(splits(), st.data())
@settings(max_examples=40, deadline=None)
def test_non_finite_microbatches_are_identified_on_any_holder(
    split: tuple[int, int, list[int], list[int]], data: st.DataObject
):
    """Two opposite infinities, or two out-of-range values, could cancel in a sum."""
    count, seed, owners, order = split
    units = make_microbatches(count, seed)
    bad = data.draw(st.sets(st.integers(0, count - 1), min_size=1))
    for u in bad:
        units[u] = with_element(units[u], BAD[data.draw(st.sampled_from(sorted(BAD)))], data.draw(st.integers(0, 40)))
    everyone = settle_together(distribute(ExactAccumulator, units, owners, order))
    assert {t.bad_microbatches for t in everyone} == {tuple(sorted(bad))}
    assert len({(t.loss, t.tokens, t.hash) for t in everyone}) == 1
