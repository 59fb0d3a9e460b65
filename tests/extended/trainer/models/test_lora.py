"""Tests that only the LoRA adapter is trained, exchanged, healed and checkpointed, with peft as the reference."""

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_groups import InProcessGroups
from peft import AutoPeftModelForCausalLM
from runs import TrainerLaunch, end_all, same_bits, settings
from safetensors.torch import load_file, save_file
from tiny_runs import trained
from transformers import AutoModelForCausalLM

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.errors import UserError
from outlast.trainer.commands.export import export
from outlast.trainer.commands.sample import RunModel
from outlast.trainer.config import Config, load_config
from tests.unit.trainer.models.test_lora import base as base

TOKENS = torch.arange(24).mul(101).remainder(250).view(2, 12)


def lora_settings(base: Path, **others: Any) -> dict[str, Any]:
    """Return the settings of a LoRA run."""
    sizes = dict.fromkeys(("dim", "n_layers", "n_heads", "n_kv_heads", "ffn_dim"), 0) | {"flavor": "debug"}
    settings = {f"model__{name}": value for name, value in sizes.items()}
    settings |= {"model__name": "hf", "model__path": base, "lora__rank": 1, "lora__dropout": 0.1, "training__steps": 8}
    return settings | others


def config(run_dir: Path, **others: Any) -> Config:
    return load_config(None, [*settings(**others), f"--job.run_dir={run_dir}"])


def bytes_of(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.glob("*.safetensors"))


@pytest.fixture(scope="module")
def run(base: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a run with two groups, one of which was killed and healed."""
    run_dir = tmp_path_factory.mktemp("lora") / "run"
    both = {"fault_tolerance__min_replica_size": 2, "training__min_unit_ms": 50}
    try:
        launch = TrainerLaunch(run_dir, 2, chaos="kill g1 at step 1", **both, **lora_settings(base))
        launch.end_in_order()
        assert [e["group"] for e in launch.events("died") if e["code"] == -signal.SIGKILL] == [1]
    finally:
        end_all()
    return run_dir


def test_healing_transfers_only_the_adapter_and_is_bitwise_identical(run: Path, base: Path, tmp_path: Path) -> None:
    baseline = trained(config(tmp_path / "alone", **lora_settings(base)))
    same_bits(run, audit(read_events(tmp_path / "alone")))

    assert sum(p.numel() for p in baseline.params) == 2 * (128 + 3 * 128), "rank-1 adapters on c_attn in two layers"
    healed = [e["bytes"] for e in read_events(run) if e["kind"] == "heal"]
    assert healed and max(healed) < 0.02 * bytes_of(base)
    assert bytes_of(checkpoint_files.checkpoint_path(run, 8)) < 0.02 * bytes_of(base)


def test_multi_rank_groups_are_bitwise_identical_after_a_kill(base: Path, tmp_path: Path) -> None:
    try:
        TrainerLaunch(tmp_path / "run", 2, ranks=2, chaos="kill g1 at step 1", **lora_settings(base)).same_bits(
            **lora_settings(base)
        )
    finally:
        end_all()


def test_merged_and_adapter_exports_give_the_same_logits(run: Path, tmp_path: Path) -> None:
    with torch.no_grad():
        expected_logits = RunModel(run).model(TOKENS)
        for reader, adapter in [(AutoModelForCausalLM, False), (AutoPeftModelForCausalLM, True)]:
            export(run, tmp_path / str(adapter), adapter=adapter)
            exported_logits = reader.from_pretrained(tmp_path / str(adapter))(TOKENS).logits
            assert torch.allclose(exported_logits, expected_logits, atol=1e-5, rtol=0)
    assert bytes_of(tmp_path / "True") < 0.02 * bytes_of(tmp_path / "False")


def test_adapter_rejects_modified_base_weights(run: Path, base: Path) -> None:
    """State digests don't cover the base weights, so they are hashed in full."""
    file = base / "model.safetensors"
    before = file.read_bytes()
    weights = load_file(file)
    weights["transformer.h.1.mlp.c_fc.weight"][64, 200] += 1e-6
    save_file(weights, file, {"format": "pt"})
    try:
        with pytest.raises(UserError, match="restore the original weights"):
            RunModel(run)
    finally:
        file.write_bytes(before)
    RunModel(run)


def test_semi_sync_exchanges_and_checkpoints_only_the_adapter(base: Path, tmp_path: Path) -> None:
    rounds = {"semi_sync_method": "diloco", "sync_steps": 2, "group_size": 2}
    groups = InProcessGroups(
        config(tmp_path, **lora_settings(base), **{f"fault_tolerance__{k}": v for k, v in rounds.items()})
    )
    groups.train()
    one, other = (trainer._outlast_engine.sync.outer.state() for trainer in groups.trainers)
    assert one.keys() == other.keys() and all("lora_" in name for name in one)
    assert all(torch.equal(t, other[name]) for name, t in one.items())
    assert bytes_of(checkpoint_files.checkpoint_path(tmp_path, 8)) < 0.03 * bytes_of(base), "includes the outer weights"
