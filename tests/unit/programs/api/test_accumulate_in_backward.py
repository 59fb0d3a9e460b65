"""Accumulating during backward changes no bit, whatever a script does with `p.grad`, freed or not."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from cases import in_release
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import outlast
from outlast.programs.api.state import gradients

Compute = Callable[[Any, nn.Sequential, Tensor], Any]


@contextmanager
def as_with_peers(num_groups: int = 2) -> Iterator[None]:
    """Make a single process accumulate during backward by default, as a group with peers does."""
    with (
        mock.patch.object(gradients.LocalCoordinator, "num_groups", num_groups),
        mock.patch.object(gradients, "LocalCoordinator", type("Other", (), {})),
    ):
        yield


def build(dtype: torch.dtype) -> nn.Sequential:
    torch.manual_seed(0)
    convolution = nn.Conv2d(3, 3, 3, padding=1).to(memory_format=torch.channels_last)
    return nn.Sequential(convolution, nn.Flatten(), nn.Linear(48, 48), nn.Linear(48, 2)).to(dtype)


def train(run_dir: Path, compute: Compute, dtype: torch.dtype = torch.float32, **options: Any) -> list[Any]:
    """Return the losses, the norms and the final weights."""
    model, results = build(dtype), []
    optimizer, set_to_none = torch.optim.AdamW(model.parameters()), options.pop("set_to_none", True)
    with outlast.run(str(run_dir), model, optimizer, steps=3, microbatches=3, **options) as run:
        for step in run:
            optimizer.zero_grad(set_to_none)
            for unit in step:
                compute(unit, model, torch.randn(2 + unit.number % 3, 3, 4, 4).to(dtype))
            assert all(p.grad is not None and p.grad.stride() == p.stride() for p in model.parameters())
            results += [step.loss, step.grad_norm, step.clip(0.1)]
            optimizer.step()
    return [*results, *(p.tolist() for p in model.parameters())]


def reported(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    unit.backward(model(x).square().mean(), len(x))


def plain(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    (model(x).square().mean() / 3).backward()


def scaled(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    ((loss := model(x).square().mean()) * len(x) * unit.scale).backward()
    unit.count(loss, len(x))


def counted_afterwards(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    (loss := model(x).square().mean()).backward()
    unit.count(loss, len(x))


def two_passes(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    reported(unit, model, x)
    reported(unit, model, x[:1])


def two_passes_later(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    (two_passes if unit.number == 4 else reported)(unit, model, x)


def cleared_between_passes(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    plain(unit, model, x)
    if unit.number == 4:
        model.zero_grad()
        model[0](x).mean().backward()


def reentrant_and_shared(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    hidden = checkpoint(model[2], model[:2](x), use_reentrant=True)
    unit.backward(model[2:](hidden).square().mean(), len(x))


def clipped(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    reported(unit, model, x)
    nn.utils.clip_grad_norm_(model.parameters(), 1e9 if unit.number == 0 else 0.01)


def clipped_later(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    (clipped if unit.number > 3 else reported)(unit, model, x)


def edited_through_data(unit: Any, model: nn.Sequential, x: Tensor) -> None:
    reported(unit, model, x)
    for p in model.parameters():
        if p.grad is not None:
            p.grad.data.clamp_(-0.01, 0.01)


@pytest.fixture(autouse=True)
def _without_retained_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gradients, "RETAINED_BYTES", 0)


@pytest.mark.parametrize(
    ("compute", "options", "falls_back"),
    [
        (reported, {}, False),
        (two_passes, {}, True),
        *in_release(
            (reported, {"dtype": torch.bfloat16}, False),
            (reported, {"dtype": torch.bfloat16, "exact": False}, False),
            (reported, {"dtype": torch.float64}, False),
            (reported, {"set_to_none": False}, False),
            (plain, {"check": False}, False),
            (scaled, {}, False),
            (counted_afterwards, {}, False),
            (counted_afterwards, {"check": False}, True),
            (two_passes_later, {}, True),
            (cleared_between_passes, {}, True),
            (reentrant_and_shared, {"check": False}, True),
            (clipped, {}, True),
            (clipped, {"check": False}, True),
            (clipped_later, {}, True),
            (edited_through_data, {}, True),
        ),
    ],
)
def test_the_result_is_bitwise_identical(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], compute: Compute, options: dict[str, Any], falls_back: bool
) -> None:
    expected = train(tmp_path / "deferred", compute, **options)
    assert train(tmp_path / "folded", compute, accumulate_in_backward=True, **options) == expected
    assert "".join(capsys.readouterr()).count("accumulated after the backward pass") == falls_back
    with as_with_peers():
        assert train(tmp_path / "kept", compute, **options) == expected
    assert "".join(capsys.readouterr()).count("accumulated after the backward pass") == falls_back


def test_by_default_a_gradient_is_accumulated_in_its_hook_and_stays_readable(tmp_path: Path, capsys: Any) -> None:
    def reads(unit: Any, model: nn.Sequential, x: Tensor) -> None:
        model.zero_grad()
        reported(unit, model, x)
        is_folded = bool(unit.losses._gradients.accumulator.folder.hooks.taken)
        seen.append(([p.grad.tolist() for p in model.parameters()], is_folded))

    seen: list[Any] = []
    expected, alone = train(tmp_path / "alone", reads), [grads for grads, _ in seen]
    seen.clear()
    with as_with_peers():
        assert train(tmp_path / "peers", reads) == expected
    assert seen == [(grads, True) for grads in alone]
    seen.clear()
    with as_with_peers(num_groups=1):
        assert train(tmp_path / "no peer is alive", reads) == expected
    assert [grads for grads, _ in seen] == alone and not any(is_folded for _, is_folded in seen[2:])
    assert "accumulated after" not in "".join(capsys.readouterr())


def test_no_gradient_needs_memory_of_its_own(tmp_path: Path) -> None:
    """That includes the first microbatch's check, converted gradients, and those that await `zero_grad`."""
    model, storages = build(torch.bfloat16), set()
    optimizer = torch.optim.SGD(model.parameters())

    def grads() -> list[Tensor | None]:
        return [Tensor.grad.__get__(p) for p in model.parameters()]  # reading `p.grad` would stop the folding

    def look() -> None:
        storages.update(grad.untyped_storage().data_ptr() for grad in grads() if grad is not None)

    with outlast.run(str(tmp_path), model, optimizer, steps=2, microbatches=2, accumulate_in_backward=True) as run:
        for step in run:
            look()
            optimizer.zero_grad()
            for unit in step:
                reported(unit, model, torch.randn(2, 3, 4, 4).bfloat16())
                assert unit.is_repeat or all(grad is None for grad in grads())
                look()
            look()
            optimizer.step()
    assert len(storages) == 1


def test_reading_a_freed_gradient_gets_a_hint(tmp_path: Path) -> None:
    def reads(unit: Any, model: Any, x: Tensor) -> None:
        reported(unit, model, x)
        unit.values["norm"] = model[2].weight.grad.norm()

    with pytest.raises(AttributeError) as caught:
        train(tmp_path, reads, accumulate_in_backward=True)
    assert "p.grad is None until the loop" in caught.value.__notes__[0]


@pytest.mark.parametrize("folds", [False, True])
def test_a_gradient_that_the_script_keeps_is_not_overwritten(tmp_path: Path, folds: bool) -> None:
    model, kept, copies = build(torch.float32), [], []
    optimizer = torch.optim.SGD(model.parameters())
    with outlast.run(str(tmp_path), model, optimizer, steps=3, accumulate_in_backward=folds) as run:
        for step in run:
            for unit in step:
                reported(unit, model, torch.randn(2, 3, 4, 4))
            kept += [p.grad for p in model.parameters()]
            copies += [p.grad.clone() for p in model.parameters()]
            optimizer.step()
    torch.testing.assert_close(kept, copies, rtol=0, atol=0)


def test_a_string_is_not_taken_for_true(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        train(tmp_path, reported, accumulate_in_backward="false")
    assert "expected True or False" in capsys.readouterr().err
