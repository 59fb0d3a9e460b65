"""The bounds for rounding hold on both sides, and a host that doesn't repeat its result isn't excused."""

import functools

import pytest
import torch
import torch.nn.functional as F
from cases import in_full
from torch import nn

from outlast.core.gradients.numerics.microbatch_summary import gradient_sums, observing_precision
from outlast.core.gradients.numerics.rounding import NUM_SUMS, Summary, is_loss_rounding, is_rounding
from outlast.core.replication.protocol.recheck import RecheckVerdict, compare_summaries

DTYPES = [torch.bfloat16, torch.float32]


@functools.cache
def compute(dtype, blocks=1, seed=0, batch=0, scale=1.0, gradient_scale=1.0, dropout=0.1, depth=24):
    """Summarize a microbatch of a deep residual network whose products are summed in `blocks` parts."""
    generator, epsilons = torch.Generator().manual_seed(0), []
    weights = [(torch.randn(64, 64, generator=generator) / 8).requires_grad_() for _ in range(depth)]
    x, y = torch.randn(2, 256, 64, generator=generator.manual_seed(batch)).to(dtype)
    generator.manual_seed(100 + seed)
    for weight in weights:
        parts = zip(F.rms_norm(x, [64]).float().chunk(blocks, 1), weight.chunk(blocks), strict=True)
        x = x + F.silu(sum(a @ b for a, b in parts).to(dtype)) * (torch.rand(x.shape, generator=generator) > dropout)
    loss = scale * F.cross_entropy(x.float(), y.argmax(1))
    with observing_precision(epsilons.append):
        (gradient_scale * loss).backward()
    square, *sums = sum(gradient_sums(weight.grad) for weight in weights).tolist()
    return Summary.decode(Summary(loss.item(), epsilons[0], 0, square**0.5, sums).encode())


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("blocks", [2, 8])
def test_another_order_of_summation_is_rounding(dtype, blocks):
    first, second = compute(dtype), compute(dtype, blocks)
    assert first != second and first.epsilon == torch.finfo(dtype).eps and is_rounding(first, second)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize(
    "change", [{"seed": 1}, {"batch": 1}, {"scale": 1.005}, {"gradient_scale": 1.03}, {"dropout": 0.11}], ids=str
)
def test_unsaved_state_is_not_rounding(dtype, change):
    assert not is_rounding(compute(dtype), compute(dtype, **change))


def test_float32_has_tighter_bounds():
    assert not any(
        is_rounding(compute(torch.float32), compute(torch.float32, **change))
        for change in ({"scale": 1.00002}, {"gradient_scale": 1.0001})
    )


def test_a_loss_in_bfloat16_may_differ_in_its_last_bit():
    epsilon, loss = torch.finfo(torch.bfloat16).eps, torch.tensor(2.0, dtype=torch.bfloat16)
    above = loss.nextafter(loss + 1)
    assert is_loss_rounding(loss.item(), above.item(), epsilon)
    assert not is_loss_rounding(loss.item(), above.nextafter(loss + 1).item(), epsilon)
    assert not is_loss_rounding(2.0001, 2.0101, epsilon)
    assert not any(is_loss_rounding(2.0, other, epsilon) for other in (float("nan"), float("inf"), 0.0))


@pytest.mark.parametrize("size", [0, 1, NUM_SUMS, 1000])
def test_the_sums_cover_each_element_once(size):
    grad = torch.randn(size)
    square, *sums = gradient_sums(grad).tolist()
    assert [square, sum(sums)] == pytest.approx([grad.square().sum().item(), grad.sum().item()], abs=1e-3)


@pytest.mark.parametrize("is_compiled", [False, *in_full(True)])
def test_autocast_is_observed(is_compiled):
    if is_compiled and not hasattr(torch._C._autograd.SavedTensor, "data"):
        pytest.skip("this torch doesn't expose a compiled region's saved tensors")
    model, found = nn.Linear(4, 4), []

    def step(x):
        with torch.autocast("cpu", torch.float16):
            loss = model(x).float().square().sum()
        loss.backward()

    with observing_precision(found.append):
        (torch.compile(step, backend="aot_eager") if is_compiled else step)(torch.ones(2, 4))
    assert found == [torch.finfo(torch.float16).eps]


def test_a_custom_function_that_saves_tensors_is_observed():
    class Square(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            ctx.save_for_backward(x)
            return x * x

        @staticmethod
        def backward(ctx, grad):
            return 2 * grad * ctx.saved_tensors[0]

    x, found = torch.tensor(3.0, requires_grad=True), []
    with observing_precision(found.append):
        Square.apply(x).backward()
    assert x.grad == 6 and found == [torch.finfo(torch.float32).eps]


def report(*hashes, loss=1.1, compilations=None):
    """Return what a group reports of microbatch 0."""
    summaries = [Summary(loss, 2**-7, count, 1.0, [1.0]) for count in compilations or [0] * len(hashes)]
    return {0: hashes}, {0: summaries if len(hashes) > 1 else []}


ROUNDING, REPEAT = RecheckVerdict(is_rounding=True), RecheckVerdict(disputed=frozenset({0}))


@pytest.mark.parametrize(
    ("reports", "verdict"),
    [
        pytest.param([report(7), report(7)], None, id="equal"),
        pytest.param([report(7), report(9)], REPEAT, id="first mismatch"),
        pytest.param([report(7, 7), report(9, 9), report(7)], REPEAT, id="a majority isn't enough"),
        pytest.param([report(7, 7), report(9, 9), report(7, 7)], ROUNDING, id="autotuned"),
        pytest.param([report(7, 8), report(9, 6)], ROUNDING, id="atomics"),
        pytest.param([report(7, 7), report(9, 7, compilations=[1, 2])], ROUNDING, id="recompiled"),
        pytest.param([report(7, 7), report(9, 7)], None, id="a small fault that doesn't repeat"),
        pytest.param([report(9, 7)], None, id="the same without a peer"),
        pytest.param([report(7, 7), report(9, 9, loss=1.11)], None, id="a large fault that repeats"),
        pytest.param([report(7, 7), ({0: (9, 9)}, {})], None, id="determinism is required"),
    ],
)
def test_rounding_needs_small_differences_and_hosts_that_behave_alike(reports, verdict):
    assert compare_summaries(reports) == verdict
