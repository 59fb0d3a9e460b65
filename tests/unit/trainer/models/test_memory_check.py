"""A model that can't fit is rejected before it is allocated, and one that may fit is not."""

import json
import math
import resource
from pathlib import Path

import pytest
import torch
from tiny_runs import tiny_config, tiny_trainer

from outlast.errors import ConfigError
from outlast.trainer.config import LoRA, Model
from outlast.trainer.models import build, make_model, memory_check, num_parameters


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        ({"model": {"dim": 1 << 22}}, "parameters needs at least"),
        ({"model": {"dim": 1 << 30}}, "model.dim = 1073741824: expected at most"),
        ({"model": {"n_layers": 10**9}}, "model.n_layers = 1000000000: expected at most"),
        ({"training": {"local_batch_size": 1 << 30, "global_batch_size": 1 << 30}}, "lower training.local_batch_size"),
    ],
)
def test_the_trainer_rejects_what_cannot_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overrides, words: str):
    monkeypatch.setattr(memory_check, "host_capacity", lambda: 1e10)
    with pytest.raises(ConfigError, match=words):
        tiny_trainer(tiny_config(tmp_path, **overrides))


def test_sharding_and_subclasses_lower_the_bound(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    config, model, cpu = tiny_config(tmp_path), build(Model(flavor="8B"), 1000, 16), torch.device("cpu")
    monkeypatch.setattr(memory_check, "host_capacity", lambda: 6 * num_parameters(model))
    memory_check.check_training_fits(model, config, 4, cpu, is_standard=True)
    memory_check.check_training_fits(model, config, 1, cpu, is_standard=False)
    with pytest.raises(ConfigError, match="on each of 3 ranks"):
        memory_check.check_training_fits(model, config, 3, cpu, is_standard=True)


def test_capacity_includes_swap_and_is_infinite_if_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (resource.RLIM_INFINITY,) * 2)
    assert memory_check.host_capacity(tmp_path) == math.inf
    files = {
        "proc/meminfo": "MemTotal: 100 kB\nMemAvailable: 1 kB\nSwapTotal: 20 kB\n",
        "proc/self/mountinfo": "1 0 0:1 / /cgroup rw - cgroup2 cgroup2 rw\n",
        "proc/self/cgroup": "0::/job\n",
        "cgroup/job/memory.max": "max\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_check.host_capacity(tmp_path) == 120 << 10
    (tmp_path / "cgroup/memory.max").write_text("10240\n")
    assert memory_check.host_capacity(tmp_path) == 30 << 10


def test_a_transformers_model_or_adapter_that_cannot_fit_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(memory_check, "host_capacity", lambda: 1e10)
    gpt2 = {"model_type": "gpt2", "n_embd": 16, "n_layer": 1, "n_head": 2, "vocab_size": 300}
    for sizes, rank, words in [
        ({"n_embd": 1 << 20}, 0, "parameters needs at least"),
        ({"n_layer": 10**9}, 0, "expected at most 10,000"),
        ({}, 10**9, "lora.rank = 1000000000 needs at least"),
    ]:
        (tmp_path / "config.json").write_text(json.dumps(gpt2 | sizes))
        with pytest.raises(ConfigError, match=words):
            make_model(Model(name="hf", path=str(tmp_path)), 257, 16, lora=LoRA(rank=rank))
