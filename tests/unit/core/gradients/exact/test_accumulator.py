"""Tests of the gradient accumulators: order independence, and that each microbatch counts exactly once."""

import gc
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any
from unittest import mock

import pytest
import torch
from fake_network import FakeNetwork
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from outlast.core.gradients.exact import sum_buffer
from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.exchange.microbatch_stats import BAD as BAD_COLUMN
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.gradients.float import terms
from outlast.core.gradients.float.float_accumulator import FloatAccumulator
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.fixed_point_ranges import DEFAULT_LIMIT, OutOfRangeError
from outlast.trainer.models import token_loss

SHAPES = ((7, 5), (11,), (1,))
TOKENS = 24  # per full microbatch; not a power of two
PIECE = 13  # gives several chunks, none of which ends at a parameter boundary
BOTH = pytest.mark.parametrize("kind", [ExactAccumulator, FloatAccumulator])


@dataclass(frozen=True)
class Microbatch:
    """One microbatch's gradients of `loss_sum * scale`, its summed loss and its number of targets."""

    grads: tuple[Tensor, ...]
    loss: float = 12.5
    tokens: int = TOKENS


def make_microbatches(count: int, seed: int, spread: float = 6.0, peak: float = 1.0) -> list[Microbatch]:
    """Return microbatches with elements from about `peak / 10**spread` to `peak`, so float sums depend on order."""
    g = torch.Generator().manual_seed(seed)
    units = []
    for _ in range(count):
        grads = [torch.randn(s, generator=g) * 10 ** (-spread * torch.rand(s, generator=g)) for s in SHAPES]
        grads = [(v * peak).clamp(-(2.0**DEFAULT_LIMIT), 2.0**DEFAULT_LIMIT) for v in grads]
        tokens = int(torch.randint(1, TOKENS + 1, (), generator=g))
        units.append(Microbatch(tuple(grads), float(torch.rand((), generator=g) * 60), tokens))
    return units


def new_accumulator(kind: type[ExactAccumulator], units: int, piece: int = PIECE) -> ExactAccumulator:
    """Return an empty accumulator for parameters of `SHAPES`, with small chunks."""
    with (
        mock.patch.object(sum_buffer, "chunk_size", lambda *_: piece),
        mock.patch.object(terms, "chunk_size", lambda *_: piece),
    ):
        return kind([nn.Parameter(torch.zeros(s)) for s in SHAPES], units, TOKENS)


def add(sums: ExactAccumulator, number: int, unit: Microbatch) -> bool:
    """Add a microbatch as the trainer does, and return whether its gradient was accepted as finite."""
    for p, g in zip(sums.params, unit.grads, strict=True):
        p.grad = g.clone()
    sums.add(number, torch.tensor(unit.loss), unit.tokens)
    sums.join()
    return not sums.ledger.slots[number, BAD_COLUMN]


def settle_together(
    holders: Sequence[ExactAccumulator], network: FakeNetwork | None = None, seals: Sequence[int] = ()
) -> list[Any]:
    """Call `settle` on all holders concurrently, and return each one's totals or exception."""
    network = network or FakeNetwork(len(holders))
    results: list[Any] = [None] * len(holders)

    def settle(i: int) -> None:
        try:
            results[i] = holders[i].settle(network.exchange_of(i), seals[i] if seals else 0)
        except OutOfRangeError as e:
            results[i] = e
        except (IncompleteStepError, ConnectionError) as e:
            results[i] = e
            network.leave()

    threads = [threading.Thread(target=settle, args=(i,)) for i in range(len(holders))]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    return results


def distribute(
    kind: type[ExactAccumulator], units: Sequence[Microbatch], owners: Sequence[int], order: Sequence[int]
) -> list[ExactAccumulator]:
    """Return `max(owners) + 1` accumulators, where holder `owners[u]` has added microbatch `u`, in the given order."""
    holders = [new_accumulator(kind, len(units)) for _ in range(max(owners) + 1)]
    for u in order:
        add(holders[owners[u]], u, units[u])
    return holders


def exact_fields(totals: Totals) -> tuple[Any, ...]:
    """Return the fields of the totals that must be bitwise identical."""
    return (
        totals.loss,
        totals.tokens,
        totals.grad.numpy().tobytes(),
        totals.bad_microbatches,
        totals.seal,
        totals.hash,
    )


@st.composite
def splits(draw: st.DrawFn) -> tuple[int, int, list[int], list[int]]:
    """Draw (number of microbatches, seed, holder of each microbatch, order of addition)."""
    units = draw(st.integers(1, 9))
    owners = draw(st.lists(st.integers(0, draw(st.integers(0, 4))), min_size=units, max_size=units))
    return units, draw(st.integers(0, 2**20)), owners, draw(st.permutations(range(units)))


# --- Order independence ----------------------------------------------------------------------------


@given(splits())
@settings(max_examples=60, deadline=None)
def test_exact_sums_are_bitwise_identical_in_any_order_and_grouping(split: tuple[int, int, list[int], list[int]]):
    count, seed, owners, order = split
    units = make_microbatches(count, seed, spread=13.0, peak=1000.0)
    (alone,) = settle_together(distribute(ExactAccumulator, units, [0] * count, range(count)))
    for totals in settle_together(distribute(ExactAccumulator, units, owners, order)):
        assert exact_fields(totals) == exact_fields(alone)


@given(splits())
@settings(max_examples=15, deadline=None)
def test_local_settle_matches_an_exchange_bitwise(split: tuple[int, int, list[int], list[int]]):
    count, seed, owners, order = split
    units = make_microbatches(count, seed)
    plain = distribute(ExactAccumulator, units, [0] * count, range(count))[0].settle()
    shared = settle_together(distribute(ExactAccumulator, units, owners, order))[0]
    assert (plain.loss, plain.tokens) == (shared.loss, shared.tokens)
    assert torch.equal(plain.grad, shared.grad)


def flat_grad(unit: Microbatch) -> Tensor:
    """Return a microbatch's flat gradient."""
    return torch.cat([g.reshape(-1) for g in unit.grads])


def test_float_sums_do_depend_on_the_order():
    """Otherwise the order-independence tests would prove nothing about exact sums."""
    units = make_microbatches(8, seed=1)
    one = distribute(FloatAccumulator, units, [0] * 8, range(8))[0].settle()
    other = distribute(FloatAccumulator, units[::-1], [0] * 8, range(8))[0].settle()
    assert not torch.equal(one.grad, other.grad)


@given(st.integers(1, 12), st.integers(0, 2**20))
@settings(max_examples=25, deadline=None)
def test_exact_mean_is_accurate_to_the_fixed_point_resolution(count: int, seed: int):
    units = make_microbatches(count, seed, spread=14.0)
    totals = distribute(ExactAccumulator, units, [0] * count, range(count))[0].settle()
    tokens = sum(u.tokens for u in units)
    true = torch.stack([flat_grad(u).double() for u in units]).sum(0) * 32 / tokens  # the scale is 1 / 32
    resolution = 2.0 ** -(62 - DEFAULT_LIMIT - (count - 1).bit_length())
    error = (totals.grad.double() - true).abs()
    assert (error <= count * 0.5 * resolution * 32 / tokens + 2**-23 * true.abs()).all()
    assert totals.tokens == tokens
    assert totals.loss == pytest.approx(sum(u.loss for u in units) / tokens, rel=1e-6)


def test_exact_sums_round_each_element_only_once():
    """Compares with arbitrary-precision integers: after the conversion to fixed point, all arithmetic is exact."""
    units = make_microbatches(5, seed=3, spread=16.0, peak=1000.0)
    sums = new_accumulator(ExactAccumulator, 5)
    assert isinstance(sums, ExactAccumulator)
    for u, unit in enumerate(units):
        add(sums, u, unit)
    grad, tokens = sums.settle().grad.tolist(), sum(u.tokens for u in units)
    for i, found in enumerate(grad):
        total = sum(
            round(Fraction(float(flat_grad(u)[i])) * 2 ** (sums.ranges.precision - DEFAULT_LIMIT)) for u in units
        )
        true = float(Fraction(total, 2 ** (sums.ranges.precision - DEFAULT_LIMIT)) * 32 / tokens)
        assert found == pytest.approx(true, rel=2**-23)


def test_small_values_survive_cancellation_of_large_ones():
    """Floating point keeps a number of significant digits, whereas fixed point keeps an absolute resolution."""
    small = make_microbatches(1, seed=24, spread=3.0, peak=1e-7)[0]
    large = [Microbatch(tuple(torch.full(s, sign * 1000.0) for s in SHAPES), 1.0, 8) for sign in (1, -1)]
    units = [large[0], small, *large, large[1]]
    sums = distribute(ExactAccumulator, units, [0] * 5, range(5))[0]
    assert isinstance(sums, ExactAccumulator)
    grad, tokens = sums.settle().grad, sum(u.tokens for u in units)
    quantized = (flat_grad(small).double() * 2 ** (sums.ranges.precision - DEFAULT_LIMIT)).round() / 2 ** (
        sums.ranges.precision - DEFAULT_LIMIT
    )
    assert torch.allclose(grad.double(), quantized * 32 / tokens, rtol=2**-23, atol=0)


@BOTH
def test_each_gradient_is_a_view_of_the_flat_one(kind: type[ExactAccumulator]):
    unit = make_microbatches(1, seed=0)[0]
    sums = new_accumulator(kind, 1)
    add(sums, 0, unit)
    assert all(p.grad is None for p in sums.params)
    totals = sums.settle()
    sums.hand_out()
    assert [p.grad.shape for p in sums.params if p.grad is not None] == [torch.Size(s) for s in SHAPES]
    totals.grad.zero_()
    assert all(p.grad is not None and not p.grad.any() for p in sums.params)


@BOTH
def test_a_gradient_that_the_program_keeps_after_a_garbage_collection_outlives_its_step(kind: type[ExactAccumulator]):
    first, second = make_microbatches(2, seed=0)
    sums = new_accumulator(kind, 1)
    add(sums, 0, first)
    sums.settle()
    sums.hand_out()
    cycle = [sums.params[0].grad]
    cycle.append(cycle)
    del cycle
    gc.collect()
    kept = sums.params[0].grad
    expected = kept.clone()
    sums.clear()
    add(sums, 0, second)
    sums.settle()
    assert torch.equal(kept, expected)


@BOTH
def test_parameter_unused_by_a_microbatch_adds_nothing(kind: type[ExactAccumulator]):
    units = make_microbatches(2, seed=4)
    sums = new_accumulator(kind, 2)
    add(sums, 0, units[0])
    sums.params[1].grad = torch.ones(SHAPES[1])
    sums.add(1, torch.tensor(1.0), 8)
    zero = Microbatch((torch.zeros(SHAPES[0]), torch.ones(SHAPES[1]), torch.zeros(SHAPES[2])), 1.0, 8)
    expected = distribute(kind, [units[0], zero], [0, 0], range(2))[0].settle()
    assert torch.equal(sums.settle().grad, expected.grad)


# --- Non-finite gradients --------------------------------------------------------------------------


BAD = {
    "inf": float("inf"),
    "minus inf": float("-inf"),
    "nan": float("nan"),
}


def with_element(unit: Microbatch, value: float, position: int) -> Microbatch:
    """Return a microbatch with one gradient element replaced."""
    grads = [g.clone() for g in unit.grads]
    part = grads[position % len(grads)]
    part.view(-1)[position % part.numel()] = value
    return Microbatch(tuple(grads), unit.loss, unit.tokens)


@pytest.mark.parametrize("value", BAD.values(), ids=BAD.keys())
def test_non_finite_microbatch_is_flagged(value: float):
    good, other = make_microbatches(2, seed=5)
    sums = new_accumulator(ExactAccumulator, 2)
    assert add(sums, 0, good)
    assert not add(sums, 1, with_element(other, value, 3))
    assert all(p.grad is None for p in sums.params)
    totals = sums.settle()
    assert totals.bad_microbatches == (1,)
    assert all(p.grad is None for p in sums.params)  # no gradient reaches the optimizer


@BOTH
@pytest.mark.parametrize("loss", [float("inf"), float("nan"), 2.0**100, 2.0**-100])
def test_a_finite_gradient_counts_whatever_the_loss_is(kind: type[ExactAccumulator], loss: float):
    unit = make_microbatches(1, seed=6)[0]
    sums = new_accumulator(kind, 1)
    assert add(sums, 0, Microbatch(unit.grads, loss))
    assert repr(sums.settle().loss) == repr(loss / TOKENS)


def test_maximal_values_in_all_microbatches_do_not_overflow():
    """Checks the documented headroom: every element of every microbatch is at the limit, with either sign."""
    for count in (1, 3, 16, 100):
        for sign in (1, -1):
            unit = Microbatch(tuple(torch.full(s, sign * 2.0**DEFAULT_LIMIT) for s in SHAPES), 1.0, 32)
            sums = new_accumulator(ExactAccumulator, count)
            for u in range(count):
                assert add(sums, u, unit)
            assert (sums.settle().grad == sign * 2.0**DEFAULT_LIMIT).all()


def test_an_infinite_gradient_shows_in_float_sums():
    units = make_microbatches(2, seed=7)
    sums = distribute(FloatAccumulator, [with_element(units[0], float("inf"), 0), units[1]], [0, 0], range(2))[0]
    assert not torch.isfinite(sums.settle().grad).all()


# --- Each microbatch exactly once ------------------------------------------------------------------


@BOTH
def test_duplicated_or_missing_microbatch_is_rejected_by_all_holders(kind: type[ExactAccumulator]):
    units = make_microbatches(4, seed=8)
    for held in ([{0, 1, 2}, {2, 3}], [{0, 1}, {3}], [{0, 1, 2, 3}, {0, 1, 2, 3}], [set(), set()]):
        holders = [new_accumulator(kind, 4) for _ in held]
        for sums, numbers in zip(holders, held, strict=True):
            for u in numbers:
                add(sums, u, units[u])
        assert [type(e) for e in settle_together(holders)] == [IncompleteStepError] * 2


@BOTH
def test_microbatch_added_twice_by_one_holder_is_rejected(kind: type[ExactAccumulator]):
    unit = make_microbatches(1, seed=9)[0]
    sums = new_accumulator(kind, 1)
    add(sums, 0, unit)
    add(sums, 0, unit)
    with pytest.raises(IncompleteStepError):
        sums.settle()


@BOTH
@pytest.mark.parametrize("call", [0, 1, 2, 4, 6])
def test_every_chunk_is_verified_separately(kind: type[ExactAccumulator], call: int):
    """A stale tensor replaces a single chunk, which the step counters alone would not detect."""
    units = make_microbatches(4, seed=10)
    holders = distribute(kind, units, [0, 0, 1, 1], range(4))
    assert -(-holders[0].size // PIECE) == 4

    def stale(holder: int, at: int, copy: Tensor) -> None:
        if holder == 1 and at == call:
            copy.zero_()

    errors = settle_together(holders, FakeNetwork(2, stale))
    assert isinstance(errors[0], IncompleteStepError)
    assert ("step counters" in str(errors[0])) == (call == 0)
    assert isinstance(errors[1], IncompleteStepError if call == 0 else ConnectionError), "no holder completes the step"


@BOTH
@pytest.mark.parametrize("call", [3, 5, 7, -1])
def test_means_corrupted_in_transit_change_the_hash(kind: type[ExactAccumulator], call: int):
    counted, holders = (distribute(kind, make_microbatches(4, seed=10), [0, 0, 1, 1], range(4)) for _ in range(2))
    calls = set[int]()
    settle_together(counted, FakeNetwork(2, lambda holder, at, copy: calls.add(at)))

    def stale(holder: int, at: int, copy: Tensor) -> None:
        if holder == 1 and at == sorted(calls)[call]:
            copy.zero_()

    first_totals, second_totals = settle_together(holders, FakeNetwork(2, stale))
    assert first_totals.hash != second_totals.hash


# --- Failed attempts -------------------------------------------------------------------------------


def local_sums(holder: Any) -> Tensor:
    if isinstance(holder, ExactAccumulator):
        return holder.buffer.sums
    layout = holder.reduction.layout
    return torch.cat([term.read(chunk, layout.device) for term in holder.reduction.terms for chunk in layout.own])


@BOTH
@pytest.mark.parametrize("call", range(9))
def test_failed_exchange_leaves_the_local_sums_intact(kind: type[ExactAccumulator], call: int):
    """A peer's death leaves partial data in the receive buffers, which must not alias the local sums."""
    units = make_microbatches(6, seed=11)
    owners = [0, 1, 2, 0, 1, 2]
    expected = settle_together(distribute(kind, units, owners, range(6)))
    holders = distribute(kind, units, owners, range(6))
    before = [local_sums(h).clone() for h in holders]
    errors = settle_together(holders, FakeNetwork(3, fails_at=call))
    assert all(isinstance(e, ConnectionError) for e in errors)
    assert all(torch.equal(local_sums(h), b) for h, b in zip(holders, before, strict=True))
    # The survivors recompute only the dead holder's microbatches.
    add(holders[0], 2, units[2])
    add(holders[1], 5, units[5])
    again = settle_together(holders[:2])
    assert len({exact_fields(t) for t in again}) == 1
    if kind is ExactAccumulator:
        assert exact_fields(again[0]) == exact_fields(expected[0])
    else:
        assert torch.allclose(again[0].grad, expected[0].grad)


@BOTH
def test_exchange_is_repeatable(kind: type[ExactAccumulator]):
    """Buffers are reused from the second exchange on."""
    holders = distribute(kind, make_microbatches(5, seed=12), [0, 1, 0, 1, 1], range(5))
    first = [exact_fields(t) for t in settle_together(holders)]
    assert [exact_fields(t) for t in settle_together(holders)] == first
    assert [exact_fields(t) for t in settle_together(holders)] == first


@BOTH
def test_a_spare_holder_adds_nothing_though_its_buffer_is_stale(kind: type[ExactAccumulator]):
    """`clear` doesn't zero the buffer, to save time."""
    old, new = make_microbatches(3, seed=13), make_microbatches(3, seed=14)
    expected = settle_together(distribute(kind, new, [0, 0, 0], range(3)))[0]
    spare = new_accumulator(kind, 3)
    for u in range(3):
        add(spare, u, old[u])
    spare.settle()
    spare.clear()
    busy = distribute(kind, new, [0, 0, 0], range(3))[0]
    assert [exact_fields(t) for t in settle_together([spare, busy])] == [exact_fields(expected)] * 2


@BOTH
def test_a_cleared_holder_starts_from_nothing(kind: type[ExactAccumulator]):
    old, new = make_microbatches(3, seed=15), make_microbatches(3, seed=16)
    sums = distribute(kind, old, [0] * 3, range(3))[0]
    sums.clear()
    for u in range(3):
        add(sums, u, new[u])
    expected = distribute(kind, new, [0] * 3, range(3))
    assert exact_fields(settle_together([sums])[0]) == exact_fields(settle_together(expected)[0])


@BOTH
def test_seals_are_summed_and_excluded_from_the_hash(kind: type[ExactAccumulator]):
    """A seal identifies an attempt; another attempt at the same step must have the same hash."""
    holders = distribute(kind, make_microbatches(4, seed=19), [0, 1, 2, 0], range(4))
    one = settle_together(holders, seals=[5, 7, 2**40])
    two = settle_together(holders, seals=[1, 1, 1])
    assert {t.seal for t in one} == {12 + 2**40}
    assert {t.seal for t in two} == {3}
    assert len({t.hash for t in [*one, *two]}) == 1


@given(st.integers(0, 4), st.integers(0, 46), st.sampled_from([-1, 1]))
@settings(max_examples=30, deadline=None)
def test_hash_changes_if_and_only_if_the_gradient_does(unit: int, position: int, by: int):
    units = make_microbatches(5, seed=20)
    holders = distribute(ExactAccumulator, units, [0, 0, 1, 1, 1], range(5))
    before = settle_together(holders)[0]
    grad = before.grad.clone()
    holders[0 if unit < 2 else 1].buffer.sums[position] += by
    after = settle_together(holders)[0]
    assert (after.hash == before.hash) == torch.equal(after.grad, grad)


def test_result_does_not_depend_on_the_chunk_size():
    """The chunk size depends on the device, and groups on different devices must still agree."""
    units = make_microbatches(4, seed=21)
    found = set()
    for piece in (1, 5, PIECE, 46, 47, 48, 1 << 18):
        holders = [new_accumulator(ExactAccumulator, 4, piece) for _ in range(2)]
        for u, unit in enumerate(units):
            add(holders[u % 2], u, unit)
        found |= {exact_fields(t) for t in settle_together(holders)}
    assert len(found) == 1


# --- The token mean --------------------------------------------------------------------------------


def uneven_microbatches() -> list[tuple[Tensor, Tensor]]:
    """Return the inputs and targets of two microbatches, with 1 and 9 unmasked targets."""
    g = torch.Generator().manual_seed(22)
    out = []
    for valid in (1, 9):
        targets = torch.randint(0, 13, (2, 12), generator=g)
        targets.view(-1)[valid:] = -100
        out.append((torch.randn(2, 12, 8, generator=g), targets))
    return out


def reduce_uneven(kind: type[ExactAccumulator], owners: Sequence[int]) -> tuple[list[Totals], nn.Linear]:
    """Accumulate and reduce both microbatches on holders that share a model."""
    torch.manual_seed(23)
    model = nn.Linear(8, 13)
    holders = [kind(list(model.parameters()), 2, 24) for _ in range(max(owners) + 1)]
    for u, (x, targets) in enumerate(uneven_microbatches()):
        loss, tokens = token_loss(model(x), targets)
        (loss * holders[owners[u]].scale).backward()
        holders[owners[u]].add(u, loss, tokens)
    return settle_together(holders), model


@BOTH
def test_microbatches_of_1_and_9_tokens_give_the_token_mean(kind: type[ExactAccumulator]):
    (alone,), model = reduce_uneven(kind, [0, 0])
    everyone, _ = reduce_uneven(kind, [0, 1])
    assert alone.tokens == 10
    if kind is ExactAccumulator:
        assert [exact_fields(t) for t in everyone] == [exact_fields(alone)] * 2
    x = torch.cat([x for x, _ in uneven_microbatches()])
    targets = torch.cat([t for _, t in uneven_microbatches()])
    loss = nn.functional.cross_entropy(model(x).flatten(0, 1), targets.flatten(), ignore_index=-100)
    true = torch.cat([g.reshape(-1) for g in torch.autograd.grad(loss, list(model.parameters()))])
    for totals in [alone, *everyone]:
        assert torch.allclose(totals.grad, true, rtol=1e-5, atol=1e-8)
        assert totals.loss == pytest.approx(loss.item(), rel=1e-6)


def test_step_without_targets_has_zero_loss_and_gradient():
    sums = new_accumulator(ExactAccumulator, 1)
    zeros = Microbatch(tuple(torch.zeros(s) for s in SHAPES), 0.0, 0)
    assert add(sums, 0, zeros)
    totals = sums.settle()
    assert (totals.loss, totals.tokens, totals.bad_microbatches) == (0.0, 0, ())
    assert not totals.grad.any()


def test_float16_gradients_are_accumulated_exactly() -> None:
    """Scaling them to fixed point in float16 would overflow."""
    p = nn.Parameter(torch.zeros(3, dtype=torch.float16))
    sums, grad = ExactAccumulator([p], 1, 1), torch.tensor([0.5, -1e-3, 0.0], dtype=torch.float16)
    p.grad = grad.clone()
    sums.add(0, torch.tensor(1.0), 1)
    assert sums.settle().grad.equal(grad.float())
