"""LLaMA-Factory, Axolotl, ms-swift and Unsloth, each in its own environment, fine-tune as they do without outlast."""

import functools
import json
import os
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

import pytest
import torch
from forked import EXACT
from paths import PROGRAMS_DIR, ROOT
from runs import eventually, scratch
from safetensors.torch import load_file

from outlast.core.events import last_commit
from outlast.errors import EXIT_OK, EXIT_STOPPED

pytestmark = [pytest.mark.only_in_full, pytest.mark.timeout(3600)]

ENVIRONMENTS = Path(os.environ.get("OUTLAST_TOOL_VENVS", ROOT / ".venv" / "tools"))
REQUIREMENTS = {
    "llamafactory": ["llamafactory==0.9.5"],
    "axolotl": ["axolotl==0.19.0"],
    "swift": ["ms-swift==4.6.0", "bitsandbytes==0.51.0"],
    "unsloth": ["unsloth==2026.10.9", "unsloth-zoo==2026.12.13"],
}
TORCH = "torch==2.13.0"
"""The newest release that all of these tools accept."""
PYTHON = "3.13"
"""LLaMA-Factory pins a release of `datasets` that fails on a newer one."""
PROGRAMS = {"llamafactory": "llamafactory-cli", "axolotl": "-m axolotl.cli.train", "swift": "-m swift.cli.sft"}
PROGRAMS["unsloth"] = str(PROGRAMS_DIR / "unsloth_lora.py")
TRAINING_MODULES = {"llamafactory": "llamafactory.train.tuner", "swift": "swift.pipelines.train.sft"}
"""What the run with a kill preloads, which saves two imports. The run on one group imports the tool in its rank."""
OFFLINE = dict.fromkeys(["HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "DO_NOT_TRACK", "DISABLE_VERSION_CHECK"], "1")
OFFLINE |= {"AXOLOTL_DO_NOT_TRACK": "1", "USE_HF": "1", "WANDB_MODE": "disabled", "GRADIO_ANALYTICS_ENABLED": "False"}
OFFLINE |= {"UNSLOTH_DISABLE_STATISTICS": "1", "UNSLOTH_OFFLINE": "1", "UNSLOTH_AUTO_INSTALL": "0"}
STEPS, SEED = 24, 0
KILL = ("--groups=2", "--fault_tolerance.min_replica_size=2", "--chaos=kill g0 at step 6")


@functools.cache
def python_of(tool: str) -> Path:
    """Return the interpreter of a tool's environment, which the first use installs together with `outlast[hf]`."""
    from filelock import FileLock

    venv, needed = ENVIRONMENTS / tool, [*REQUIREMENTS[tool], TORCH]
    python, stamp = venv / "bin/python", venv / "installed"
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    key = json.dumps([PYTHON, needed, str(ROOT), project])  # the installation is editable, so it belongs to one clone
    with FileLock(f"{venv}.lock"):
        if not (stamp.exists() and stamp.read_text() == key):
            uv = functools.partial(subprocess.run, check=True, timeout=1800)
            command = [sys.executable, "-m", "uv", "--quiet"]
            links = [f"--find-links={each}" for each in os.environ.get("PIP_FIND_LINKS", "").split()]
            uv([*command, "venv", "--allow-existing", f"--python={PYTHON}", venv])
            uv([*command, "pip", "install", f"--python={python}", *links, *needed, "-e", f"{ROOT}[hf]"])
            # Their native libraries don't load beside a CPU build of torch, and text needs neither.
            uv([*command, "pip", "uninstall", f"--python={python}", "torchvision"])
            for library in venv.glob("lib/*/site-packages/torchaudio/lib/*.so"):
                library.unlink()
            stamp.write_text(key)
    return python


@functools.cache
def inputs() -> Path:
    """Return a directory with a tiny Llama, its tokenizer, and instructions of different lengths."""
    from tokenizers import ByteLevelBPETokenizer
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    directory = Path(tempfile.mkdtemp(dir=scratch()))
    rows = [{"instruction": f"Repeat {i}.", "input": "", "output": f"{i} " * (1 + i % 7)} for i in range(400)]
    (directory / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (directory / "dataset_info.json").write_text(json.dumps({"data": {"file_name": "data.jsonl"}}))
    tokens, bpe = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}, ByteLevelBPETokenizer()
    bpe.train_from_iterator([row["instruction"] for row in rows], 288, special_tokens=[*tokens.values()])
    PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, **tokens).save_pretrained(directory / "model")
    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=288, **sizes)).save_pretrained(directory / "model")
    return directory


def arguments(tool: str, directory: Path, packing: bool, optim: str, is_quantized: bool) -> list[str]:
    """Return a tool's arguments for LoRA fine-tuning, and write the config file that they name."""
    model, data = str(inputs() / "model"), str(inputs() / "data.jsonl")
    config: dict[str, Any] = {"output_dir": "out", "max_steps": STEPS, "logging_steps": 1, "save_steps": 8, "seed": 1}
    config |= {"gradient_accumulation_steps": 4, "learning_rate": 0.001, "lora_dropout": 0.0}
    config |= {"bf16": False, "fp16": False, "dataloader_num_workers": 0}
    if tool == "axolotl":
        config |= {"base_model": model, "datasets": [{"path": data, "type": "alpaca"}], "dataset_num_proc": 1}
        config |= {"adapter": "lora", "lora_r": 8, "lora_alpha": 16, "lora_target_linear": True, "optimizer": optim}
        config |= {"micro_batch_size": 1, "sequence_len": 512, "sample_packing": packing}
        config |= {f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o", "embedding")}  # they need a GPU
    else:
        config |= {"per_device_train_batch_size": 1, "optim": optim, "packing": packing}
        config |= {"use_cpu": True, "report_to": "none"}
        config |= {"model": model, "dataset": data} if tool == "unsloth" else {"template": "default"}
    if tool == "swift":
        config |= {"model": model, "model_type": "llama", "dataset": data, "max_length": 128, "check_model": False}
        config |= {"torch_dtype": "float32"} | ({"quant_method": "bnb", "quant_bits": 4} if is_quantized else {})
        return [word for key, value in config.items() for word in (f"--{key}", str(value))]
    if tool == "llamafactory":
        config |= {"model_name_or_path": model, "dataset_dir": str(inputs()), "dataset": "data", "cutoff_len": 128}
        config |= {"do_train": True, "overwrite_output_dir": True}
    (directory / "my.yaml").write_text(json.dumps(config))
    return ["train"] * (tool == "llamafactory") + ["my.yaml"]


def environment(tool: str, directory: Path) -> dict[str, str]:
    """Return the variables with which a tool runs offline, on the CPU, and with its caches in a directory."""
    env = os.environ | OFFLINE | {"PATH": f"{python_of(tool).parent}:{os.environ['PATH']}", "CUDA_VISIBLE_DEVICES": ""}
    return env | {"HF_HOME": f"{directory}/cache", "MODELSCOPE_CACHE": f"{directory}/cache"}


@functools.cache
def train(tool: str, *launch: str, packing: bool, optim: str = "adamw_torch", is_quantized: bool = False) -> Path:
    """Fine-tune, under `outlast launch` if it has options, and return the output directory."""
    directory = Path(tempfile.mkdtemp(prefix=f"{tool}-", dir=scratch()))
    program = PROGRAMS[tool].split()
    if launch:
        program = ["outlast", "launch", *program, "--page=off", f"--default-seed={SEED}", *EXACT, *launch, "--"]
    elif program[0] == "-m":  # Axolotl draws the adapter before it applies its seed
        code = f"import runpy, torch; torch.manual_seed({SEED}); runpy.run_module('{program[1]}', None, '__main__')"
        program = ["python", "-c", code]
    elif tool == "unsloth":
        program = ["python", *program]
    command = program + arguments(tool, directory, packing, optim, is_quantized)
    env = environment(tool, directory)
    if tool == "unsloth":
        env["UNSLOTH_CPU_COMPILE"] = "0"  # otherwise each process decides by its own timings
        env["OUTLAST_PRELOAD"] = "unsloth" if KILL[-1] in launch else ""  # it must come before transformers
    else:
        env["OUTLAST_PRELOAD"] = "transformers.trainer,peft,datasets"
    if KILL[-1] in launch and tool in TRAINING_MODULES:
        env["OUTLAST_PRELOAD"] += f",{TRAINING_MODULES[tool]}"
    with (directory / "log").open("w") as log:
        code = subprocess.run(command, cwd=directory, env=env, stdout=log, stderr=log, timeout=900).returncode
    output = (directory / "log").read_text()
    assert code == 0 and output.count("; restarting") == (KILL[-1] in launch), output[-4000:]
    (out,) = {path.parent.resolve() for path in directory.glob(f"out/**/checkpoint-{STEPS}")}
    return out


def adapter(out: Path) -> dict[str, torch.Tensor]:
    return load_file(out / f"checkpoint-{STEPS}" / "adapter_model.safetensors")


def logged_losses(tool: str, out: Path) -> dict[str, float]:
    """Return the loss of each step in a tool's own log."""
    if tool in ("axolotl", "unsloth"):
        key, rows = "step", json.loads((out / f"checkpoint-{STEPS}/trainer_state.json").read_text())["log_history"]
    else:
        name, key = ("logging", "global_step/max_steps") if tool == "swift" else ("trainer_log", "current_steps")
        rows = map(json.loads, (out / f"{name}.jsonl").read_text().splitlines())
    return {str(row[key]): row["loss"] for row in rows if "loss" in row}


def check(tool: str, ranks: int, **settings: Any) -> None:
    """Check parity on one group, and identity on two groups whose leader is killed."""
    plain, alone = train(tool, **settings), train(tool, "--groups=1", **settings)
    killed = train(tool, *KILL, f"--ranks-per-group={ranks}", **settings)
    torch.testing.assert_close(adapter(killed), adapter(alone), rtol=0, atol=0)
    expected, found = logged_losses(tool, alone), logged_losses(tool, killed)
    assert found.items() <= expected.items() and len(found) >= STEPS - 2  # the step of the kill, and a buffered one
    assert expected == pytest.approx(logged_losses(tool, plain), abs=1e-4)
    torch.testing.assert_close(adapter(alone), adapter(plain), rtol=0, atol=1e-4)


@pytest.mark.parametrize("setting", ["simple", "two_ranks", "packing"])
@pytest.mark.parametrize("tool", ["llamafactory", "axolotl", "swift"])
def test_lora(tool: str, setting: str) -> None:
    if (tool, setting) == ("swift", "packing"):
        pytest.skip("ms-swift packs only with FlashAttention, which needs a GPU")
    if (tool, setting) == ("axolotl", "two_ranks"):
        pytest.skip("with several ranks, Axolotl loads the model onto a GPU")
    check(tool, ranks=2 if setting == "two_ranks" else 1, packing=setting == "packing")


def test_llamafactory_without_a_pools_options_has_its_plain_bits(tmp_path: Path) -> None:
    """It is killed, and later stopped and resumed in an empty directory."""
    tool = "llamafactory"
    launch = ["outlast", "launch", PROGRAMS[tool], "--page=off", f"--checkpoint.store={tmp_path / 'store'}"]
    launch += ["--run-dir=run", "--checkpoint.interval=5"]
    (first := tmp_path / "first").mkdir()
    command = [*launch, "--chaos=kill g0 at step 7", "--", *arguments(tool, first, False, "adamw_torch", False)]
    with (first / "log").open("w") as log:
        process = subprocess.Popen(command, cwd=first, env=environment(tool, first), stdout=log, stderr=log)
        eventually(lambda: process.poll() is not None or last_commit(first / "run") >= 13, "step 13", 900)
        process.terminate()
        assert process.wait(300) == EXIT_STOPPED, (first / "log").read_text()
    first.rename(tmp_path / "lost")

    (second := tmp_path / "second").mkdir()
    command = [*launch, "--", *arguments(tool, second, False, "adamw_torch", False)]
    done = subprocess.run(command, cwd=second, env=environment(tool, second), capture_output=True, text=True)
    output = (tmp_path / "lost/log").read_text() + done.stdout + done.stderr
    assert done.returncode == EXIT_OK and output.count("resumed from step") == 2 and "warning:" not in output, output
    plain = train(tool, packing=False)
    torch.testing.assert_close(adapter(second / "out"), adapter(plain), rtol=0, atol=0)
    assert logged_losses(tool, second / "out") == logged_losses(tool, plain)


def test_lora_with_unsloth() -> None:
    check("unsloth", ranks=1, packing=False)


@pytest.mark.parametrize("optim", ["adamw_torch", "adamw_bnb_8bit"])
def test_qlora(optim: str) -> None:
    check("swift", ranks=1, packing=False, optim=optim, is_quantized=True)
