"""Tests that only the LoRA adapter is trained, exchanged, healed and checkpointed, with peft as the reference."""

import importlib.util
import json
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import torch

from outlast.core.run_dir import checkpoint_files
from outlast.errors import UserError
from outlast.trainer.config import Config, LoRA, Model, default_lr, load_config, trajectory_fields
from outlast.trainer.models import make_model, num_parameters
from outlast.trainer.models.hf import Transformers

GPT2 = {"model_type": "gpt2", "n_embd": 128, "n_layer": 2, "n_head": 2, "n_positions": 16, "vocab_size": 300}


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Hugging Face model directory with pretrained weights."""
    folder = tmp_path_factory.mktemp("base")
    (folder / "config.json").write_text(json.dumps(GPT2))
    torch.manual_seed(1)
    model = make_model(Model(name="hf", path=str(folder)), 257, 16)
    assert isinstance(model, Transformers)
    model.write(folder, [256], torch.float32, 10**9)
    return folder


@pytest.mark.parametrize(
    ("args", "expected"),
    [
        (["--lora.alpha=16"], "lora.alpha = 16 needs lora.rank"),
        (["--lora.rank=8"], 'lora.rank = 8 needs model.name = "hf" and model.path'),
        (["--lora.rank=8", "--model.weights=llama"], "model.path = 'llama' instead of model.weights"),
        (["--lora.rank=8", "--model.name=hf", "--model.path={base}/config.json"], "needs pretrained weights"),
        (["--lora.rank=8", "--model.name=hf", "--model.path={base}", "--lora.dropout=1"], "less than 1"),
    ],
)
def test_invalid_lora_config_is_rejected_at_load(args: list[str], expected: str, base: Path) -> None:
    with pytest.raises(UserError, match=expected):
        load_config(None, [arg.format(base=base) for arg in args])


def test_missing_peft_error_explains_how_to_install_it(base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    find = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "peft" else find(name))
    with pytest.raises(UserError, match=r"needs peft, which isn't installed: pip install peft"):
        load_config(None, ["--lora.rank=8", "--model.name=hf", f"--model.path={base}"])


def test_lora_modules_follow_peft_naming(base: Path) -> None:
    model = Model(name="hf", path=str(base))
    for modules, count in [(("c_fc",), 2 * 5 * 128), (("h.0.mlp.c_fc",), 5 * 128), (("all-linear",), 2 * 16 * 128)]:
        adapted_model = make_model(model, 257, 16, lora=LoRA(rank=1, modules=modules))
        assert num_parameters(adapted_model) == count
    for name in ("nothing", "lm_head"):  # lm_head is tied to the embedding.
        with pytest.raises(UserError, match=f"no untied linear layer '{name}'; .*c_attn, c_fc, c_proj, or all-linear"):
            make_model(model, 257, 16, lora=LoRA(rank=1, modules=(name,)))


def test_lora_has_a_separate_default_learning_rate(base: Path) -> None:
    args = ["--lora.rank=8", "--model.name=hf", f"--model.path={base}"]
    assert load_config(None, args).optimizer.lr == 2e-4
    assert "LoRA" in default_lr.default_lr_note(load_config(None, args))
    assert load_config(None, [*args, "--optimizer.lr=1e-3"]).optimizer.lr == 1e-3


def test_fingerprint_without_lora_has_no_lora_keys(base: Path) -> None:
    args = ["--model.name=hf", f"--model.path={base}"]
    without, adapted = (trajectory_fields(load_config(None, [*args, *more])) for more in ([], ["--lora.rank=8"]))
    assert not any(name.startswith("lora") for name in without)
    assert checkpoint_files.check_changes(without, without, (), "run") == {}
    with pytest.raises(UserError, match=r"trained with lora.rank = 8, this run has 0"):
        checkpoint_files.check_changes(adapted, without, (), "run")


def test_custom_config_section_named_lora_is_respected() -> None:
    @dataclass(frozen=True)
    class CustomSection:
        size: int = 3

    @dataclass(frozen=True)
    class CustomConfig(Config):
        lora: CustomSection = field(default_factory=CustomSection)  # pyright: ignore

    config = load_config(None, ["--lora.size=4"], CustomConfig)
    assert trajectory_fields(config)["lora.size"] == 4
