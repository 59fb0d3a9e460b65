"""Tests of the learning rate schedule, AdamW, Muon, the gradient norm and clipping."""

import dataclasses
import itertools
import math
from collections.abc import Iterable
from typing import Any, Literal

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from outlast.core.checkpoint.state_dict import named_state
from outlast.core.gradients.norms import folded_row_norms, sum_of_squares
from outlast.errors import ConfigError
from outlast.trainer.config import Config, LRScheduler, Optimizer
from outlast.trainer.optimizers.optimizer import (
    build_optimizer,
    clip_,
    init_optimizer_state,
    learning_rate,
    lr_factor,
    set_lr,
)

DECAYS: tuple[Literal["linear", "cosine", "sqrt", "constant"], ...] = ("linear", "cosine", "sqrt", "constant")

schedules = st.builds(
    LRScheduler,
    warmup_steps=st.integers(0, 300),
    decay_type=st.sampled_from(DECAYS),
    decay_ratio=st.just(1.0) | st.floats(0.01, 1),
    min_lr_factor=st.floats(0, 1),
)


# --- Learning rate ---------------------------------------------------------------------------------


@given(schedules, st.integers(1, 400))
def test_lr_warms_up_linearly_and_ends_at_its_minimum(config: LRScheduler, steps: int):
    warmup = config.warmup_steps
    for step in range(1, min(warmup, steps) + 1):
        assert lr_factor(step, steps, config) == step / warmup
    if steps > warmup:
        falls = config.decay_type != "constant" and round(config.decay_ratio * steps) > 0
        minimum = config.min_lr_factor if falls else 1.0
        assert lr_factor(steps, steps, config) == pytest.approx(minimum, abs=1e-12)


@given(schedules, st.integers(1, 400))
def test_lr_is_continuous_and_stays_in_range(config: LRScheduler, steps: int):
    config = dataclasses.replace(config, decay_type="cosine" if config.decay_type == "sqrt" else config.decay_type)
    found = [lr_factor(step, steps, config) for step in range(1, steps + 1)]
    assert all(0 < f <= 1 + 1e-12 or config.min_lr_factor == 0 for f in found)
    falling = found[config.warmup_steps :]
    assert all(a >= b - 1e-12 for a, b in itertools.pairwise(falling))
    max_change = 1 / config.warmup_steps if config.warmup_steps else 0
    if steps > config.warmup_steps:
        falling_steps = min(round(config.decay_ratio * steps), steps - config.warmup_steps)
        max_change = max(max_change, math.pi / 2 / max(1, falling_steps))  # the cosine at its steepest
    assert all(abs(a - b) <= max_change + 1e-12 for a, b in itertools.pairwise(found))


def test_lr_is_halfway_to_its_minimum_at_the_middle_of_the_decay():
    for decay in ("linear", "cosine"):
        config = LRScheduler(warmup_steps=10, decay_type=decay, min_lr_factor=0.2)
        assert lr_factor(60, 110, config) == pytest.approx(0.6)


def test_warm_up_stable_decay():
    """Hu et al. (arXiv 2404.06395), and the square root of Hägele et al. (arXiv 2405.18392)."""
    config = LRScheduler(warmup_steps=10, decay_type="sqrt", decay_ratio=0.2, min_lr_factor=0.0)
    found = [lr_factor(step, 200, config) for step in range(1, 201)]
    assert found[4] == 0.5 and set(found[9:160]) == {1.0}
    assert found[169] == pytest.approx(0.5) and found[199] == 0.0
    assert found[160] == pytest.approx(1 - 40**-0.5)
    linear = dataclasses.replace(config, decay_type="linear")
    assert [lr_factor(step, 200, linear) for step in (160, 170, 180)] == pytest.approx([1.0, 0.75, 0.5])


def test_lr_depends_only_on_the_step():
    """The schedule has no state that a healed group could lack."""
    config = Config()
    in_order = [learning_rate(step, config) for step in range(1, 201)]
    backwards = [learning_rate(step, config) for step in range(200, 0, -1)]
    assert in_order == backwards[::-1]
    assert max(in_order) == config.optimizer.lr == in_order[config.lr_scheduler.warmup_steps - 1]
    twice = dataclasses.replace(config, optimizer=Optimizer(lr=2 * config.optimizer.lr))
    assert [learning_rate(step, twice) for step in range(1, 201)] == [2 * lr for lr in in_order]


# --- AdamW -----------------------------------------------------------------------------------------


class Small(nn.Module):
    """A model with one parameter of each kind that the optimizer treats differently."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(11, 6)
        self.layers = nn.ModuleList([nn.Linear(6, 9), nn.LayerNorm(9), nn.Linear(9, 6, bias=False), nn.Embedding(2, 6)])
        self.head = nn.Linear(6, 11)


def run_steps(optimizer: torch.optim.Optimizer, params: Iterable[nn.Parameter], steps: int) -> None:
    """Run optimizer steps with seeded random gradients."""
    params = list(params)
    g = torch.Generator().manual_seed(1)
    for _ in range(steps):
        for p in params:
            p.grad = torch.randn(p.shape, generator=g)
        optimizer.step()


def assert_same_state(
    actual: torch.optim.Optimizer, a: nn.Parameter, reference: torch.optim.Optimizer, b: nn.Parameter
) -> None:
    """Assert that two parameters and their optimizer states are bitwise identical."""
    assert torch.equal(a, b)
    assert actual.state[a].keys() == reference.state[b].keys()
    for key, value in reference.state[b].items():
        assert (actual.state[a][key].dtype, actual.state[a][key].shape) == (value.dtype, value.shape)
        assert torch.equal(actual.state[a][key], value)


def test_eagerly_created_state_matches_pytorchs_lazy_state():
    """State that exists from step 0 can be hashed, saved and healed, but it must not change the updates."""
    config = Optimizer(lr=0.01, beta1=0.8, beta2=0.9, eps=1e-6, weight_decay=0.3)
    actual, reference = Small(), Small()
    eager = build_optimizer(actual, config)
    init_optimizer_state(eager)
    assert all(torch.equal(a, b) for a, b in zip(actual.parameters(), reference.parameters(), strict=True))
    settings_: dict[str, Any] = {"lr": 0.01, "betas": (0.8, 0.9), "eps": 1e-6, "fused": True}
    decays = [p for p in reference.parameters() if p.dim() > 1]
    rest = [p for p in reference.parameters() if p.dim() == 1]
    lazy = torch.optim.AdamW(
        [{"params": decays, "weight_decay": 0.3}, {"params": rest, "weight_decay": 0}], **settings_
    )
    assert all(set(eager.state[p]) == {"step", "exp_avg", "exp_avg_sq"} for p in actual.parameters())
    assert not any(v.any() for p in actual.parameters() for v in eager.state[p].values())
    run_steps(eager, actual.parameters(), 4)
    run_steps(lazy, reference.parameters(), 4)
    for a, b in zip(actual.parameters(), reference.parameters(), strict=True):
        assert_same_state(eager, a, lazy, b)


def test_adamw_matches_the_paper():
    """Loshchilov and Hutter (arXiv 1711.05101), algorithm 2, in float64 by hand."""
    config = Optimizer(lr=0.02, beta1=0.7, beta2=0.8, eps=1e-4, weight_decay=0.5)
    p = nn.Parameter(torch.tensor([[1.0, -2.0, 0.5]]))
    optimizer = build_optimizer(nn.ParameterList([p]), config)
    w, m, v = [1.0, -2.0, 0.5], [0.0] * 3, [0.0] * 3
    for t in range(1, 6):
        grad = [0.3 * t, -1.0, 2.0 / t]
        p.grad = torch.tensor([grad])
        optimizer.step()
        for i, g in enumerate(grad):
            m[i] = 0.7 * m[i] + 0.3 * g
            v[i] = 0.8 * v[i] + 0.2 * g * g
            step = m[i] / (1 - 0.7**t) / (math.sqrt(v[i] / (1 - 0.8**t)) + 1e-4)
            w[i] -= 0.02 * (step + 0.5 * w[i])
    assert p[0].tolist() == pytest.approx(w, rel=1e-5)


def test_weight_decay_and_lr_of_each_parameter():
    def found(**keys: Any) -> dict[str, tuple[float, float]]:
        """Return each parameter's weight decay and learning rate, by name."""
        model = Small()
        optimizer = build_optimizer(model, Optimizer(weight_decay=0.3, **keys))
        set_lr(optimizer, 0.1)
        names = {id(p): name for name, p in model.named_parameters()}
        return {names[id(p)]: (g["weight_decay"], g["lr"]) for g in optimizer.param_groups for p in g["params"]}

    usual = found()
    assert usual == {name: (0.3 if p.dim() > 1 else 0.0, 0.1) for name, p in Small().named_parameters()}
    undecayed = dict.fromkeys(("embed.weight", "layers.3.weight"), (0.0, 0.1))
    assert found(decay_embeddings=False) == usual | undecayed
    matrices = dict.fromkeys(("layers.0.weight", "layers.2.weight"), (0.3, 0.05))
    assert found(name="Muon", muon_lr_factor=0.5) == usual | matrices


# --- Muon ------------------------------------------------------------------------------------------


def test_muon_skips_parameters_without_gradients():
    model = Small()
    optimizer = build_optimizer(model, Optimizer(name="Muon", lr=0.01, weight_decay=0.3))
    init_optimizer_state(optimizer)
    run_steps(optimizer, model.parameters(), 1)
    for name in ("layers.2.weight", "embed.weight"):
        optimizer.zero_grad()
        before = {key: t.clone() for key, t in named_state(model, optimizer).items()}
        model.get_parameter(name).sum().backward()
        optimizer.step()
        changed = [key for key, t in named_state(model, optimizer).items() if not torch.equal(t, before[key])]
        assert f"model.{name}" in changed and all(name in key for key in changed)


def test_muon_matches_pytorchs_muon_bitwise():
    """Muon updates the matrices in the blocks, and AdamW the rest."""
    actual, reference = Small(), Small()
    config = Optimizer(name="Muon", lr=0.01, weight_decay=0.3, momentum=0.9, eps=1e-6)
    both = build_optimizer(actual, config)
    init_optimizer_state(both)
    run_steps(both, actual.parameters(), 4)
    named = dict(reference.named_parameters())
    matrices = [named.pop("layers.0.weight"), named.pop("layers.2.weight")]
    muon = torch.optim.Muon(matrices, 0.01, 0.3, 0.9, adjust_lr_fn="match_rms_adamw")
    adamw = build_optimizer(reference, dataclasses.replace(config, name="AdamW"))
    generator = torch.Generator().manual_seed(1)
    for _ in range(4):
        for p in reference.parameters():
            p.grad = torch.randn(p.shape, generator=generator)
        muon.step()
        for p in matrices:
            p.grad = None
        adamw.step()
    for (name, a), b in zip(actual.named_parameters(), reference.parameters(), strict=True):
        assert_same_state(both, a, adamw if name in named else muon, b)


def test_muon_without_a_hidden_matrix_is_rejected():
    with pytest.raises(ConfigError, match=r"Linear has no matrix in an nn.ModuleList: use \"AdamW\""):
        build_optimizer(nn.Linear(2, 2), Optimizer(name="Muon"))


# --- Norm and clipping -----------------------------------------------------------------------------


@pytest.mark.parametrize("size", [1, 4095, 4096, 4097, 300_001])
def test_norm_is_bitwise_identical_with_any_number_of_threads(size: int):
    """Uses several tensors, because a plain sum differs for only about half of them."""
    before = torch.get_num_threads()
    for seed in range(8 if size > 1e5 else 1):
        flat = torch.randn(size, generator=torch.Generator().manual_seed(seed)) * 1e-3
        found = set()
        for threads in (1, 2, 3):
            torch.set_num_threads(threads)
            found.add(sum_of_squares(flat))
        torch.set_num_threads(before)
        assert len(found) == 1
        assert found.pop() == pytest.approx(flat.double().square().sum().item(), rel=1e-5)


def test_norm_does_not_depend_on_memory_alignment():
    """Alignment determines how a vectorized sum is split."""
    source = torch.randn(10_000, generator=torch.Generator().manual_seed(2))
    found = set()
    for offset in range(8):
        buffer = torch.empty(10_000 + offset)
        buffer[offset:].copy_(source)
        found.add(sum_of_squares(buffer[offset:]))
    assert len(found) == 1


@pytest.mark.parametrize("value", [float("inf"), float("nan")])
def test_norm_of_a_non_finite_gradient_is_non_finite(value: float):
    flat = torch.zeros(5000)
    flat[4999] = value
    assert not math.isfinite(sum_of_squares(flat))


@given(st.floats(1e-3, 1e3), st.floats(1e-3, 1e3))
@settings(max_examples=40)
def test_clipping_keeps_the_direction_and_bounds_the_norm(size: float, max_norm: float):
    flat = torch.tensor([3.0, -4.0, 0.0]) * (size / 5)
    before, norm = flat.clone(), sum_of_squares(flat) ** 0.5
    clip_(flat, norm, max_norm)
    if norm <= max_norm:
        assert torch.equal(flat, before)
    else:
        assert float(flat.norm()) <= max_norm * (1 + 1e-6)
        assert torch.allclose(flat, before * (max_norm / norm), rtol=2e-3)


def test_a_bound_of_zero_never_clips():
    flat = torch.full((3,), 1e6)
    clip_(flat, sum_of_squares(flat) ** 0.5, 0.0)
    assert (flat == 1e6).all()


@given(st.integers(0, 300), st.integers(1, 9))
@settings(max_examples=40)
def test_gpu_row_norms_do_not_depend_on_sharding(width: int, shard_rows: int) -> None:
    matrix = torch.randn(10, width, generator=torch.Generator().manual_seed(width))
    norms = folded_row_norms(matrix)
    torch.testing.assert_close(norms, matrix.norm(dim=1))
    assert torch.cat([folded_row_norms(part) for part in matrix.split(shard_rows)]).equal(norms)


def test_clipping_to_a_tiny_norm_matches_pytorch():
    p = nn.Parameter(torch.zeros(2))
    p.grad, flat = torch.tensor([3e-9, 4e-9]), torch.tensor([3e-9, 4e-9])
    clip_(flat, float(nn.utils.clip_grad_norm_(p, 1e-7)), 1e-7)
    torch.testing.assert_close(flat, p.grad, rtol=1e-6, atol=0)
