"""`survive(Trainer)` accumulates during backward unless custom code could notice, and that changes no bit."""

import copy
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import by_check
from folding_probe import Wide, freed
from hf_programs import PROGRAMS, SHORT_EPOCHS, Trainer, bert, gpt2, make, on, points, texts
from hf_trainer import byte_level_tokenizer, choices, questions
from transformers import GPT2Config, GPT2LMHeadModel

from outlast.core.gradients.exact.folding import Folder
from outlast.errors import EXIT_REFUSED
from outlast.hf import survive

Small = functools.partial(Wide, 200)


def wide(directory: Path, model: Callable[[], Any] = Small, **arguments: Any) -> Any:
    freed.clear()
    return make(directory, model, points(), max_steps=2, **arguments)


def outcome(trainer: Any, **options: Any) -> dict[str, Any]:
    """Train, and return the weights and the loss."""
    loss = survive(trainer, **options).train().training_loss
    return {**trainer.model.state_dict(), "loss": loss}


def assert_identical(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def trl_trainer(kind: str, directory: Path) -> Any:
    import trl
    from datasets import Dataset

    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=257, n_positions=32, n_embd=8, n_layer=1, n_head=2))
    sizes = {"max_steps": 3, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 3, "max_length": 32}
    args = getattr(trl, f"{kind}Config")(str(directory), **sizes, use_cpu=True, bf16=False, save_strategy="no")
    models, data = (
        ([model], Dataset.from_list(questions(15))) if kind == "SFT" else ([model, copy.deepcopy(model)], choices(15))
    )
    return getattr(trl, f"{kind}Trainer")(*models, args, train_dataset=data, processing_class=byte_level_tokenizer())


REENTRANT: dict[str, Any] = {"gradient_checkpointing": True, "gradient_checkpointing_kwargs": {"use_reentrant": True}}
LABELED = [{"input_ids": row["input_ids"], "labels": i % 2} for i, row in enumerate(texts())]
CASES: dict[str, Callable[[Path], Any]] = {
    "reentrant": lambda directory: make(directory, gpt2, **REENTRANT),  # with tied weights, and a short last step
    "mean loss": lambda directory: make(directory, bert, LABELED),
    **{kind: functools.partial(trl_trainer, kind) for kind in ("SFT", "DPO")},
    **PROGRAMS,
    **SHORT_EPOCHS,
}
NEVER_FOLDED = ("custom step", "hooks", "workers", "stop in a step", "loss scaling", "fused loss scaling")


@pytest.mark.parametrize("name", by_check(["reentrant"], full=CASES))
def test_folding_changes_no_bit(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any) -> None:
    expected, folded, end = (
        outcome(CASES[name](tmp_path / "off"), accumulate_in_backward=False),
        [],
        Folder.end_microbatch,
    )
    monkeypatch.setattr(Folder, "end_microbatch", lambda *args: folded.append(bool(found := end(*args))) or found)
    assert_identical(outcome(CASES[name](tmp_path / "on"), accumulate_in_backward=True), expected)
    assert any(folded) != (name in NEVER_FOLDED)
    assert "after the backward pass from now on" not in capfd.readouterr().out


class Reading(Trainer):
    """Looks like the inherited method to anything that trusts `__module__`."""

    @functools.wraps(Trainer.training_step)
    def training_step(self, model: Any, *args: Any) -> Any:
        loss = super().training_step(model, *args)
        assert model.middle.weight.grad is not None
        return loss


def with_wrapped_backward(directory: Path) -> Any:
    trainer = wide(directory)
    trainer.accelerator.backward = functools.partial(trainer.accelerator.backward)
    return trainer


OBSTACLES: dict[str, Callable[[Path], Any]] = {
    "Reading.training_step": lambda directory: wide(directory, cls=Reading),
    "None.on_substep_end": lambda directory: wide(directory, callbacks=[on("on_substep_end", lambda **_: None)]),
    "accelerator.backward": with_wrapped_backward,
}


@pytest.mark.parametrize("name", by_check(["Reading.training_step"], release=OBSTACLES))
def test_code_that_could_read_gradients_keeps_them(name: str, tmp_path: Path, capfd: Any) -> None:
    outcome(OBSTACLES[name](tmp_path), accumulate_in_backward=True)
    assert {*freed} == {False}
    [line] = [line for line in capfd.readouterr().out.splitlines() if "accumulate_in_backward=True is ignored" in line]
    assert f"{name} is overridden" in line


def test_an_invalid_option_is_rejected(tmp_path: Path, capfd: Any) -> None:
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        outcome(wide(tmp_path), accumulate_in_backward="no")
    assert "accumulate_in_backward='no'): expected True, False or None" in capfd.readouterr().err
