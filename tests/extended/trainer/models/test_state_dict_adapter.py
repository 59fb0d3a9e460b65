"""Tests of exporting to and importing from the Hugging Face format, with transformers as the reference."""

import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from runs import Train, TrainerLaunch, end_all, settings
from tiny_runs import tiny_config, tiny_corpus, tiny_trainer, trained
from transformers import AutoModelForCausalLM, AutoTokenizer

from outlast.core.events import read_events
from outlast.errors import UserError
from outlast.trainer.commands.export import export
from outlast.trainer.commands.sample import RunModel
from outlast.trainer.config import Config, Model, load_config
from outlast.trainer.corpus import prepare
from outlast.trainer.corpus.tokenizer.hf_format import byte_tokenizer
from outlast.trainer.models import Llama
from tests.unit.trainer.models.test_state_dict_adapter import QWEN, import_, save_hf_llama, write_model_config


def test_training_continues_from_imported_weights_on_another_corpus(tmp_path: Path) -> None:
    save_hf_llama(tmp_path / "hub")
    config = import_(tmp_path / "hub", tmp_path / "config.toml")
    prepare([tiny_corpus().parent / "text.txt"], tmp_path / "corpus", tmp_path / "hub" / "tokenizer.json")

    def start(run: str, corpus: Path) -> Config:
        return tiny_config(tmp_path / run, data={"path": str(corpus)}, model=vars(config.model))

    trainer = trained(start("run", tmp_path / "corpus"))
    assert trainer.step == 6
    weights_hash = trainer._outlast_engine.fingerprint()["model.weights"]
    export(tmp_path / "run", tmp_path / "out")
    assert AutoTokenizer.from_pretrained(tmp_path / "out").model_max_length == 64, "not the 16 of this run"
    with pytest.raises(UserError, match=r"prepare --tokenizer \S+/hub/tokenizer.json"):
        tiny_trainer(start("bytes", tiny_corpus()))

    shutil.move(tmp_path / "hub", tmp_path / "moved")
    assert isinstance(RunModel(tmp_path / "run").model, Llama), "sampling doesn't need the pretrained weights"
    with pytest.raises(UserError, match="no such directory"):
        tiny_trainer(start("run", tmp_path / "corpus"))
    shutil.move(tmp_path / "moved", tmp_path / "hub")
    save_hf_llama(tmp_path / "hub", initializer_range=0.1)
    assert (
        tiny_trainer(start("run", tmp_path / "corpus"))._outlast_engine.fingerprint()["model.weights"] != weights_hash
    )


LLAMA_SETTINGS = ("flavor", "dim", "n_layers", "n_heads", "n_kv_heads", "ffn_dim")


def test_transformers_model_is_bitwise_identical_after_a_kill(tmp_path: Path) -> None:
    """Trains on two groups of two ranks, then samples from and exports the unsharded model."""
    overrides: dict[str, Any] = {f"model__{name}": getattr(Model(), name) for name in LLAMA_SETTINGS}
    overrides |= {"model__name": "hf", "model__path": write_model_config(tmp_path, QWEN | {"attention_dropout": 0.1})}
    overrides |= {"training__steps": 12}
    try:
        both = {"fault_tolerance__min_replica_size": 2, "training__min_unit_ms": 100}
        run = TrainerLaunch(tmp_path / "run", 2, ranks=2, chaos="kill g1 at step 1", **both, **overrides)
        run.same_bits(**overrides)
        assert [e["group"] for e in run.events("died") if e["code"] == -signal.SIGKILL] == [1]
    finally:
        end_all()
    assert RunModel(tmp_path / "run").complete("1 squared", 4)
    done = export(tmp_path / "run", tmp_path / "out", dtype="bfloat16")
    assert done.difference < 1e-4
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "out").dtype == torch.bfloat16


def test_two_ranks_start_from_the_same_weights_as_one(tmp_path: Path) -> None:
    save_hf_llama(tmp_path / "hub", vocab_size=257)
    (tmp_path / "hub" / "tokenizer.json").write_bytes(byte_tokenizer())  # The same ids as a byte-level corpus.
    model = vars(import_(tmp_path / "hub", tmp_path / "config.toml").model)
    overrides: dict[str, Any] = {f"model__{key}": value for key, value in model.items()} | {"training__steps": 2}
    trained(load_config(None, [*settings(**overrides), f"--job.run_dir={tmp_path / 'one'}"]))
    try:
        two = Train(tmp_path / "two", 2, **overrides)
        assert two.end() == 0, two.output()
    finally:
        end_all()
    losses = [[e["loss"] for e in read_events(tmp_path / run) if e["kind"] == "commit"] for run in ("one", "two")]
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)
    assert export(tmp_path / "two", tmp_path / "out").difference < 1e-4
