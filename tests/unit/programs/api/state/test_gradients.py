"""A custom loop's gradients, losses and side values are those of plain PyTorch."""

import copy
import math
import os
import signal
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from cases import in_release
from torch import nn

import outlast
from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.programs.api.state import gradients


def inputs(number: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randn(5, 4, generator=torch.Generator().manual_seed(number), dtype=dtype)


def linear(dtype: torch.dtype = torch.float32) -> nn.Linear:
    torch.manual_seed(0)
    return nn.Linear(4, 3, dtype=dtype)


def loss_of(model: nn.Linear, number: int) -> torch.Tensor:
    return model(inputs(number, model.weight.dtype)).abs().square().mean()


def rejection(capsys: pytest.CaptureFixture[str], train: Callable[[], Any]) -> str:
    with pytest.raises(SystemExit) as stop:
        train()
    assert stop.value.code == EXIT_REFUSED
    return capsys.readouterr().err


def one_step(run_dir: Path, model: nn.Module, compute: Callable[[Any], Any], **options: Any) -> list[Any]:
    """Return the gradients after one step of two microbatches."""
    with outlast.run(
        str(run_dir), model, torch.optim.SGD(model.parameters(), 0.0), steps=1, microbatches=2, **options
    ) as run:
        for step in run:
            for unit in step:
                compute(unit)
            grads = [None if p.grad is None else p.grad.clone() for p in model.parameters()]
    return grads


# --- Recipes ---------------------------------------------------------------------------------------


def direct(unit: Any, loss: torch.Tensor, n: int) -> None:
    unit.backward(loss, n)


def unscaled(unit: Any, loss: torch.Tensor, n: int) -> None:
    unit.expect(n)
    loss.backward()
    unit.count(loss, n)


def divided(unit: Any, loss: torch.Tensor, n: int) -> None:
    unit.expect(n, scale=1 / 3)
    (loss / 3).backward()
    unit.count(loss, n, scale=1 / 3)


def scaled(unit: Any, loss: torch.Tensor, n: int) -> None:
    (loss * n * unit.scale).backward()
    unit.count(loss, n)


@pytest.mark.parametrize("exact", [True, *in_release(False)])
@pytest.mark.parametrize(
    "recipes",
    [(direct, direct), *in_release((unscaled, direct), (divided, unscaled), (direct, scaled), (scaled, divided))],
)
def test_all_recipes_give_the_weighted_mean_over_all_backward_passes(tmp_path: Path, recipes: Any, exact: bool):
    model, weights = linear(), [3, 7, 1, 30]
    mean = sum(n * loss_of(model, i) for i, n in enumerate(weights)) / sum(weights)

    def compute(unit: Any) -> None:
        for i, recipe in enumerate(recipes, 2 * unit.number):
            recipe(unit, loss_of(model, i), weights[i])

    expected = torch.autograd.grad(mean, [*model.parameters()])
    torch.testing.assert_close(one_step(tmp_path, model, compute, exact=exact), list(expected))


def test_unannounced_backward_passes_of_unequal_weight_are_rejected(tmp_path: Path, capsys: Any):
    model = linear()

    def compute(unit: Any) -> None:
        for n in (3, 5):
            (loss := loss_of(model, n)).backward()
            unit.count(loss, n)

    assert "microbatch.expect(5)" in rejection(capsys, lambda: one_step(tmp_path, model, compute))


@pytest.mark.parametrize("has_scaler", [False, True])
@pytest.mark.parametrize(
    "factor",
    [lambda scale: 5 * scale, lambda scale: 1.0, *in_release(lambda scale: 0.5, lambda scale: scale)],
)
def test_a_wrongly_scaled_loss_gets_one_warning(
    tmp_path: Path, capsys: Any, factor: Callable[[float], float], has_scaler: bool
):
    model = linear()
    (expected,) = torch.autograd.grad((loss_of(model, 0) + loss_of(model, 1)) / 2, model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    scaler = torch.amp.GradScaler("cpu", enabled=has_scaler)
    with outlast.run(str(tmp_path), model, optimizer, scaler, steps=1, microbatches=2) as run:
        for step in run:
            for microbatch in step:
                loss = loss_of(model, microbatch.number)
                scaler.scale(loss * factor(microbatch.scale)).backward()
                microbatch.count(loss, 5)
            scaler.step(optimizer)
            scaler.update()
            differs = not model.weight.grad.allclose(expected, atol=1e-6)
    assert differs == (factor(1.0) != 5)
    assert "".join(capsys.readouterr()).count("the script reads microbatch.scale") == differs


def test_an_unscaled_backward_pass_for_an_input_gets_no_warning(tmp_path: Path, capsys: Any):
    model = linear()

    def compute(unit: Any) -> None:
        x = inputs(unit.number).requires_grad_()
        model(x).square().mean().backward(inputs=[x])
        scaled(unit, model(x.detach() + 0.1 * x.grad.sign()).square().mean(), 5)

    one_step(tmp_path, model, compute)
    assert "microbatch.scale" not in "".join(capsys.readouterr())


def test_a_hook_sees_the_gradient_of_the_loss_itself(tmp_path: Path):
    model, seen = linear(), []
    expected = [torch.autograd.grad(loss_of(model, number), model.weight)[0] for number in range(2)]
    model.weight.register_hook(seen.append)
    one_step(tmp_path, model, lambda unit: unit.backward(loss_of(model, unit.number), 77), check=False)
    assert all(a.equal(b) for a, b in zip(seen, expected, strict=True))


@pytest.mark.parametrize("owner", ["parameter", *in_release("module", "activation")])
@pytest.mark.parametrize("style", ["plain", *in_release("counted", "undivided")])
def test_a_clamping_hook_matches_plain_pytorch_or_is_named(tmp_path: Path, capsys: Any, owner: str, style: str):
    def clamp(*args: Any) -> Any:
        return (args[1][0].clamp(-0.02, 0.02),) if owner == "module" else args[0].clamp(-0.02, 0.02)

    def loss(number: int) -> torch.Tensor:
        output = model(inputs(number).requires_grad_())
        if owner == "activation":
            output.register_hook(clamp)
        return output.square().mean()

    def compute(unit: Any) -> None:
        value = loss(unit.number)
        unit.backward(value, 5) if style == "undivided" else (value / 2).backward()
        if style == "counted":
            unit.count(value, 5, scale=0.5)

    model = linear()
    if owner != "activation":
        (model.register_full_backward_pre_hook if owner == "module" else model.weight.register_hook)(clamp)
    expected = sum(torch.autograd.grad(loss(number) / 2, model.weight)[0] for number in range(2))
    differs = not one_step(tmp_path, model, compute)[0].allclose(expected)
    assert "".join(capsys.readouterr()).count(f"hook clamp ({__file__}:") == differs == (style == "undivided")


def test_unfreezing_inside_a_microbatch_is_rejected(tmp_path: Path, capsys: Any):
    model = linear()

    def unfreeze(unit: Any) -> None:
        unit.backward(loss_of(model.requires_grad_(), 0))

    model.bias.requires_grad_(False)
    assert "bias was unfrozen" in rejection(capsys, lambda: one_step(tmp_path / "b", model, unfreeze))


@pytest.mark.parametrize("lifetime", ["the run", "one step", "inside a stateful object"])
def test_an_optimizer_whose_state_would_be_lost_is_rejected(tmp_path: Path, capsys: Any, lifetime: str):
    model = linear()
    registered, other = torch.optim.SGD([model.bias], 0.1), torch.optim.Adam([model.weight])
    holder = SimpleNamespace(inner=[other], state_dict=other.state_dict, load_state_dict=other.load_state_dict)

    def train(*others: Any) -> int:
        with outlast.run(str(tmp_path), model, registered, *others, steps=3) as run:
            for step in run:
                for unit in step:
                    unit.backward(loss_of(model, 0))
                registered.step()
                (torch.optim.Adam([model.weight]) if lifetime == "one step" else other).step()
        return run.step

    if lifetime == "the run":
        assert "Adam updates the model but was not passed" in rejection(capsys, train)
    else:
        assert (train() if lifetime == "one step" else train(holder)) == 3


# --- The form of p.grad ----------------------------------------------------------------------------


def test_gradients_have_the_strides_dtype_and_layout_that_autograd_gives_them(tmp_path: Path):
    torch.manual_seed(0)
    model = nn.ModuleDict(
        {
            "conv": nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last),
            "sparse": nn.Embedding(9, 2, sparse=True),
            "sparse, then dense": nn.Embedding(9, 2, sparse=True),
            "float64": linear(torch.float64),
            "complex": linear(torch.complex64),
            "unused": linear(),
        }
    )

    def loss(number: int) -> torch.Tensor:
        rows = torch.tensor([1, 1, 4 + number])
        tied = model["sparse, then dense"]
        return (
            model["conv"](inputs(number).view(1, 2, 2, 5)).square().mean()
            + (model["sparse"](rows) * torch.tensor([[1.0], [2.0], [0.0]])).sum()  # a specified row of zeros
            + (tied.weight if number else tied(rows)).square().sum()
            + loss_of(model["float64"], number)
            + loss_of(model["complex"], number)
        )

    found = one_step(tmp_path, model, lambda unit: unit.backward(loss(unit.number)))
    for number in range(2):
        (loss(number) / 2).backward()
    for grad, (name, p) in zip(found, model.named_parameters(), strict=True):
        expected = p.grad.coalesce() if p.grad is not None and p.grad.is_sparse else p.grad
        tolerance = {"rtol": 1e-12, "atol": 1e-12} if name.startswith("float64") else {}
        torch.testing.assert_close(grad, expected, check_stride=name.startswith("conv"), **tolerance)


# --- Ranges ----------------------------------------------------------------------------------------


SCALES = [1e-25, 1e-12, 1.0, 1e9, 1e9, 1e22, 1e-3]


def train_with_changing_scale(run_dir: Path, stop: int = 0) -> tuple[list[Any], int]:
    """Check each step against autograd. Return the gradients, and how many microbatches were repeated."""
    model, found, repeats = linear(), [], 0
    optimizer = torch.optim.SGD(model.parameters(), 0.0)

    def loss(number: int) -> torch.Tensor:  # the parameters' gradients differ by up to 25 orders of magnitude
        return (inputs(number) @ model.weight.T).square().mean() * SCALES[number // 3] + model.bias.square().sum()

    with outlast.run(
        str(run_dir),
        model,
        optimizer,
        steps=len(SCALES),
        microbatches=3,
        check=False,
        check_data=False,
        untracked=["found", "repeats"],
    ) as run:
        for step in run:
            for unit in step:
                unit.backward(loss(unit.number), 5)
                repeats += unit.is_repeat
            mean = sum(loss(number).double() for number in range(3 * step - 3, 3 * step)) / 3
            expected = torch.autograd.grad(mean, [*model.parameters()])
            for grad, plain in zip(step.grads, expected, strict=True):
                assert (grad - plain).abs().max() <= 1e-6 * plain.abs().max()
            assert step.loss == pytest.approx(mean.item(), rel=1e-12)
            assert step.grad_norm == pytest.approx(math.hypot(*(g.double().norm() for g in expected)), rel=1e-5)
            found.append([grad.tolist() for grad in step.grads])
            optimizer.zero_grad()
            if step == stop:
                os.kill(os.getpid(), signal.SIGTERM)
    return found, repeats


def test_the_range_follows_each_gradient_with_or_without_recomputing_and_across_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    retained, repeats = train_with_changing_scale(tmp_path / "retained")
    assert repeats == 0
    monkeypatch.setattr(gradients, "RETAINED_BYTES", 0)
    recomputed, repeats = train_with_changing_scale(tmp_path / "recomputed")
    assert recomputed == retained and repeats == 3 * 6
    with pytest.raises(SystemExit) as stop:
        train_with_changing_scale(tmp_path / "resumed", stop=4)
    assert stop.value.code == EXIT_STOPPED
    assert train_with_changing_scale(tmp_path / "resumed") == (retained[4:], 3 * 2)
    events = read_events(tmp_path / "recomputed")
    assert [e["step"] for e in events if e["kind"] == "range"] == [1, 2, 3, 4, 6, 7]
    assert sum(e["kind"] == "unit" for e in events) == 3 * len(SCALES)


# --- Side values and losses ------------------------------------------------------------------------


def test_side_values_arrive_in_order_and_evaluation_losses_keep_their_precision(tmp_path: Path):
    model = linear()

    def values(number: int) -> dict[str, Any]:
        return {"x": inputs(number, torch.float64).T, "more": [1e-300, (number, "a\nb")]} if number % 2 else {}

    with outlast.run(str(tmp_path), model, torch.optim.SGD(model.parameters(), 0.1), steps=1, microbatches=4) as run:
        for step in run:
            for unit in step:
                unit.values.update(values(unit.number))
                unit.backward(loss_of(model, unit.number) * (math.nan if unit.number == 2 else 1))
            assert step.skipped
            for found, expected in zip(step.values, map(values, range(4)), strict=True):
                assert found.keys() == expected.keys() and found.get("more") == expected.get("more")
                assert not found or found["x"].equal(expected["x"])
            for size in (1e-20, 1e20):
                for unit in (evaluation := run.evaluation(2)):
                    unit.count(size * (1 + unit.number), 1 + unit.number)
                assert evaluation.loss == pytest.approx(size * 5 / 3, rel=1e-15)


# --- Gradients from outside the microbatch loop ----------------------------------------------------


@pytest.mark.parametrize("clears", ["after the update", "at the top", "in the microbatch"])
def test_gradients_accumulate_over_steps_until_they_are_applied_or_cleared(tmp_path: Path, clears: str):
    def body(model: nn.Linear, optimizer: Any, step: int, microbatches: Any, backward: Any) -> None:
        if clears == "at the top" and step % 3 == 1:
            optimizer.zero_grad()
        if clears != "in the microbatch":
            model.weight.square().sum().backward()
        for unit in microbatches:
            if clears == "in the microbatch" and step % 3 != 0:
                optimizer.zero_grad()
            backward(unit, loss_of(model, step))
        if step % 3 == 0:
            optimizer.step()
            if clears == "after the update":
                optimizer.zero_grad()

    def train(stop: int = 0) -> nn.Linear:
        model = linear()
        optimizer = torch.optim.SGD(model.parameters(), 0.05)
        with outlast.run(str(tmp_path), model, optimizer, steps=6) as run:
            for step in run:
                body(model, optimizer, step, step, lambda unit, loss: unit.backward(loss, 5))
                if step == stop:
                    os.kill(os.getpid(), signal.SIGTERM)
        return model

    plain = linear()
    optimizer = torch.optim.SGD(plain.parameters(), 0.05)
    for step in range(1, 7):
        body(plain, optimizer, step, [None], lambda _, loss: loss.backward())
    with pytest.raises(SystemExit):
        train(stop=5)
    torch.testing.assert_close(train().state_dict(), plain.state_dict())


def test_a_gradient_zeroed_in_place_stays_zero_where_none_is_produced(tmp_path: Path):
    def train(steps: Any, microbatches: Any, backward: Any) -> None:
        for step in steps:
            for unit in microbatches(step):
                backward(unit, loss_of(model, step) if step == 1 else model.weight.square().sum())
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)

    optimizer = torch.optim.AdamW((model := linear()).parameters(), 0.1)
    train(range(1, 4), lambda _: [None], lambda _, loss: loss.backward())
    expected = model.state_dict()
    optimizer = torch.optim.AdamW((model := linear()).parameters(), 0.1)
    with outlast.run(str(tmp_path), model, optimizer, steps=3) as run:
        train(run, iter, lambda unit, loss: unit.backward(loss))
    torch.testing.assert_close(model.state_dict(), expected)


def test_clip_uses_the_gradients_as_they_are_when_it_is_called(tmp_path: Path):
    model = linear()
    plain = copy.deepcopy(model)
    (loss_of(plain, 0) * 1e-7).backward()
    norm = nn.utils.clip_grad_norm_(plain.parameters(), 1e-6)
    with outlast.run(str(tmp_path), model, torch.optim.SGD(model.parameters(), 0.1), steps=1) as run:
        for step in run:
            for unit in step:
                unit.backward(loss_of(model, 0))
            for grad in step.grads:
                grad.data *= 1e-7
            assert step.clip(1e-6) == pytest.approx(float(norm))
            torch.testing.assert_close(model.weight.grad, plain.weight.grad, rtol=1e-5, atol=0)


def test_each_model_of_an_ensemble_has_other_initial_weights(tmp_path: Path) -> None:
    def train(name: str) -> float:
        model = nn.Linear(4, 3)
        initial, optimizer = model.weight[0, 0].item(), torch.optim.SGD(model.parameters(), 0.1)
        with outlast.run(str(tmp_path / name), model, optimizer, steps=1) as run:
            for step in run:
                for unit in step:
                    unit.backward(loss_of(model, unit.number))
                optimizer.step()
        return initial

    torch.manual_seed(0)
    first = [*map(train, "abc")]
    torch.manual_seed(0)
    assert len(set(first)) == 3 and [*map(train, "abc")] == first
