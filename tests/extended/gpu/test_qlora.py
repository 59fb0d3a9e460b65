"""QLoRA with TRL, PEFT and bitsandbytes on simulated GPUs, with a paged optimizer and gradient checkpointing."""

import importlib.util
from pathlib import Path

import pytest
import torch
from cases import in_full
from paths import PROGRAMS_DIR
from runs import same_bits
from safetensors.torch import load_file
from simgpu import managed_memory
from simgpu.runner import Result, Runner

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_STOPPED

pytestmark = [
    pytest.mark.skipif(not importlib.util.find_spec("bitsandbytes"), reason="bitsandbytes is not installed"),
]
SCRIPT = PROGRAMS_DIR / "qlora.py"


def compare_with_the_cpu() -> None:
    import bitsandbytes as bnb

    results = []
    for device in ("cpu", "cuda"):
        torch.manual_seed(0)
        layer = bnb.nn.Linear4bit(64, 128, compute_dtype=torch.float32, quant_type="nf4").to(device)
        params = [torch.randn(rows, 64).to(device).requires_grad_() for rows in (2, 100, 2000)]
        optimizer = bnb.optim.AdamW8bit(params, is_paged=device == "cuda")
        for _ in range(2):
            sum(layer(p).square().sum() for p in params).backward()
            optimizer.step()
        results.append([p.detach().cpu() for p in params])
    torch.testing.assert_close(*results)
    paged = optimizer.state[params[-1]]["state1"]
    assert paged.is_cpu and paged.is_paged
    before = paged.clone()
    managed_memory.finish_write(paged)
    assert not paged.equal(before), "the host sees a kernel's result only after waiting"
    torch.cuda.synchronize()
    assert paged.equal(before)


def test_the_simulated_library_computes_what_the_cpus_does(gpu: Runner, tmp_path: Path) -> None:
    result = gpu.call(compare_with_the_cpu, cwd=tmp_path)
    assert result.code == 0, result.output


def save_model(directory: Path) -> Path:
    from transformers import LlamaConfig, LlamaForCausalLM
    from trl_programs import save_models

    path = save_models(directory)
    config = LlamaConfig.from_pretrained(path, hidden_size=64, intermediate_size=448, head_dim=32)
    LlamaForCausalLM(config).save_pretrained(path)
    return path


def test_an_unchanged_trainer_has_the_plain_bits_after_a_stop(gpu: Runner, tmp_path: Path) -> None:
    gpu.close()
    model = save_model(tmp_path)

    def python(directory: str, *words: str | Path, **env: str) -> Result:
        env |= {"USE_HUB_KERNELS": "NO", "HF_HUB_OFFLINE": "1"}
        return gpu.python(*words, model, env=env, preload=["trl.trainer.sft_trainer"], cwd=tmp_path / directory)

    launch = ("-P", "-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", "--")
    results = [python("plain", SCRIPT), python("faults", *launch, STOP_AT="3"), python("faults", *launch)]
    output = "".join(result.output for result in results)
    assert [result.code for result in results] == [EXIT_OK, EXIT_STOPPED, EXIT_OK] and "] warning:" not in output, (
        output
    )
    plain, faults = (load_file(tmp_path / name / "adapter/adapter_model.safetensors") for name in ("plain", "faults"))
    torch.testing.assert_close(faults, plain, rtol=0, atol=0)


@pytest.mark.parametrize("groups", [2, *in_full(1)])
def test_a_kill_and_a_stop_change_no_bit(groups: int, gpu: Runner, tmp_path: Path) -> None:
    gpu.close()  # the server has imported tests that import outlast, and then no script counts as unmodified
    model = save_model(tmp_path)

    def python(directory: str, *words: str | Path, code: int = EXIT_OK, **env: str) -> Result:
        env |= {"USE_HUB_KERNELS": "NO", "HF_HUB_OFFLINE": "1"}  # the simulator runs only torch's own kernels
        env["SAVE_STEPS"] = "2" if groups == 1 else "100"  # a peer then has to send its paged state
        where = {"cwd": tmp_path / directory, "gpus": groups if words[0] != SCRIPT else 1, "timeout_s": 280.0}
        result = gpu.python(*words, model, env=env, preload=["trl.trainer.sft_trainer"], **where)
        with (tmp_path / f"{directory}.log").open("a") as log:
            log.write(result.output)
        assert result.code == code and "Traceback" not in result.output and result.backward_kernels, result.output
        return result

    launch = ("-P", "-m", "outlast.cli", "launch", SCRIPT, f"--data-parallel={groups}", "--run-dir=run", "--page=off")
    launch += ("--survive=digest_every=1", f"--fault_tolerance.min_replica_size={groups}")  # so a killed group heals
    python("plain", SCRIPT, ACCUMULATE=str(2 * groups))
    assert "] warning:" not in python("undisturbed", *launch, "--").output
    python("faults", *launch, f"--chaos=kill g{groups - 1} at step 3", "--", code=EXIT_STOPPED, STOP_AT="5")
    assert "verified the resume" in python("faults", *launch, "--chaos=", "--").output
    same_bits(tmp_path / "faults/run", audit(read_events(tmp_path / "undisturbed/run")))
    events = [*read_events(tmp_path / "faults/run")]
    assert sum(event["kind"] == "start" for event in events) == 2 * groups + 1
    assert groups == 1 or any(event["kind"] == "heal" and event["copied"] for event in events)
    plain, undisturbed, faults = (
        load_file(tmp_path / name / "adapter/adapter_model.safetensors") for name in ("plain", "undisturbed", "faults")
    )
    torch.testing.assert_close(faults, undisturbed, rtol=0, atol=0)
    for name in (name for name in plain if "lora_B" in name):  # these start at zero
        assert (undisturbed[name] - plain[name]).float().norm() < 0.05 * plain[name].float().norm(), name
