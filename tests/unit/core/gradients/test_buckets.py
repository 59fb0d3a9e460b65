"""Processing small tensors together gives bitwise the same results as processing each one alone."""

import math
import random
from typing import Any

import numpy as np
import pytest
import torch
from cases import by_check
from torch import Tensor, nn

from outlast.core.gradients import norms as optimizer
from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.numerics import flat_gradients
from outlast.core.gradients.numerics.fixed_point_ranges import GradientRanges, OutOfRangeError
from outlast.core.gradients.numerics.tensor_hash import flat_bytes, tensor_bytes
from outlast.core.parallel import Ranks

SHAPES = ((), (1,), (1, 37), (5,), (3, 4), (3, 4), (2, 3, 9), (0, 2), (3000,))
DTYPES = (torch.float32, torch.float32, torch.bfloat16, torch.float64, torch.complex64)


def step_results(seed: int) -> list[Any]:
    """Return everything that three steps with random shapes, magnitudes, layouts and factors produce."""
    rng, results = random.Random(seed), []
    torch.manual_seed(seed)
    dtypes = rng.choices(DTYPES, k=3)
    params = [nn.Parameter(torch.zeros(rng.choice(SHAPES), dtype=dtype)) for dtype in dtypes for _ in range(10)]
    scales = [2.0 ** rng.randint(-100 if seed % 4 == 0 else -20, 20) for _ in params]
    ranges = GradientRanges({str(i): p for i, p in enumerate(params)}, 3, "tracking")
    accumulator = ExactAccumulator(params, 3, 8, ranges=ranges)
    accumulator.retains = True

    def gradient(p: Tensor, scale: float) -> Tensor | None:
        grad = torch.randn_like(p) * scale
        return rng.choice([None, grad, grad, *([grad.to_sparse(), grad.T.contiguous().T] if p.dim() == 2 else [])])

    for step in range(3):
        for unit in range(3):
            for p, scale in zip(params, scales, strict=True):
                p.grad = gradient(p, scale)
            if step == 2 and unit == 1:
                params[seed].grad = torch.full_like(params[seed], rng.choice([np.nan, -np.inf]))
            accumulator.add(unit, torch.tensor(1.0), 7, factor=rng.choice([1.0, 1 / 3, -0.7]))
        try:
            totals = accumulator.settle()
        except OutOfRangeError as e:
            accumulator.rescale(e.limits)
            totals = accumulator.settle()
        accumulator.commit(totals)
        accumulator.hand_out()
        norm = optimizer.norm_by_rows([p.grad for p in params if p.grad is not None], Ranks())
        results.append((bytes(tensor_bytes(totals.grad)), totals.bad_microbatches, totals.details, norm))
        accumulator.clear()
    return results


@pytest.mark.parametrize("seed", range(by_check(1, release=12)))
def test_buckets_change_no_gradient_range_or_norm(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    together = step_results(seed)
    monkeypatch.setattr(flat_gradients, "SMALL", -1)
    assert step_results(seed) == together


@pytest.mark.parametrize("shape", by_check([(), (1,), (1, 37), (5,), (3, 4), (2, 3, 9), (0, 2), (3000,)], full=SHAPES))
def test_a_tensors_bytes_are_the_same_through_numpy(shape: tuple[int, ...]) -> None:
    t = torch.randn(shape)
    assert bytes(tensor_bytes(t)) == flat_bytes(t).numpy().tobytes()


@pytest.mark.parametrize("seed", range(12))
def test_the_vectorized_sum_of_squares_is_correctly_rounded(seed: int) -> None:
    rng = np.random.default_rng(seed)
    lowest, highest = [(-3, 3), (-1074, -1000), (-600, 600), (1000, 1024)][seed % 4]
    values = np.ldexp(rng.random(size := [300, 5000, 70_000][seed % 3]), rng.integers(lowest, highest, size))
    expected = math.inf if highest == 1024 else math.fsum(values)
    assert optimizer._fsum(optimizer._exact_terms(torch.from_numpy(values))) == expected


def test_scaling_many_gradients_rounds_as_a_multiplication_of_each() -> None:
    grads = [torch.randn(1000).to(dtype) for dtype in (*DTYPES, torch.float16)]
    expected = [grad * (1 / 3) for grad in grads]
    flat_gradients.scale_([None, *grads], 1 / 3)
    assert all(map(torch.equal, grads, expected))
