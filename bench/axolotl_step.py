"""Compare the step time of Axolotl's LoRA fine-tuning under `outlast launch` with that of its plain run, on CPU.

    python bench/axolotl_step.py [--width 256] [--layers 4]    # where Axolotl and outlast[hf] are installed

Both use one thread, and 4 microbatches per step. A step's time is the interval between the lines that log the loss. The
JSON line has the medians in seconds, without the first five steps, and their ratio.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tokenizers import ByteLevelBPETokenizer
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

ENV = dict.fromkeys(["HF_HUB_OFFLINE", "AXOLOTL_DO_NOT_TRACK", "DO_NOT_TRACK", "OMP_NUM_THREADS"], "1")
ENV |= {"PYTHONUNBUFFERED": "1", "CUDA_VISIBLE_DEVICES": ""}


def write_inputs(directory: Path, args: argparse.Namespace) -> None:
    """Write a random Llama, its tokenizer, instructions and `my.yaml`."""
    rows = [{"instruction": f"Repeat {i}.", "input": "", "output": f"{i} " * 20} for i in range(400)]
    (directory / "data.jsonl").write_text("\n".join(map(json.dumps, rows)))
    tokens, bpe = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}, ByteLevelBPETokenizer()
    bpe.train_from_iterator(
        [row["instruction"] for row in rows], 288, show_progress=False, special_tokens=[*tokens.values()]
    )
    PreTrainedTokenizerFast(tokenizer_object=bpe._tokenizer, **tokens).save_pretrained(directory / "model")
    sizes = {"hidden_size": args.width, "intermediate_size": 4 * args.width, "num_hidden_layers": args.layers}
    LlamaForCausalLM(LlamaConfig(vocab_size=288, num_attention_heads=2, **sizes)).save_pretrained(directory / "model")
    config = {"base_model": "model", "datasets": [{"path": "data.jsonl", "type": "alpaca"}], "dataset_num_proc": 1}
    config |= {"adapter": "lora", "lora_r": 8, "lora_alpha": 16, "lora_target_linear": True, "optimizer": "adamw_torch"}
    config |= {f"lora_{part}_kernel": False for part in ("mlp", "qkv", "o", "embedding")}  # they need a GPU
    config |= {"micro_batch_size": 1, "gradient_accumulation_steps": 4, "sequence_len": 512, "learning_rate": 0.001}
    config |= {"max_steps": args.steps, "logging_steps": 1, "bf16": False, "fp16": False, "dataloader_num_workers": 0}
    (directory / "my.yaml").write_text(json.dumps(config))


def step_s(args: argparse.Namespace, *words: str) -> float:
    """Run `python -m WORDS…` on new inputs, and return its median step time."""
    with tempfile.TemporaryDirectory() as directory:
        write_inputs(Path(directory), args)
        env = os.environ | ENV | {"HF_HOME": f"{directory}/cache"}
        with subprocess.Popen(
            [sys.executable, "-m", *words], cwd=directory, env=env, stdout=subprocess.PIPE
        ) as process:
            times = [time.monotonic() for line in process.stdout if b"{'loss':" in line]
    if process.returncode or len(times) != args.steps:
        sys.exit(f"{' '.join(words)} logged {len(times)} of {args.steps} steps, and exited with {process.returncode}")
    return statistics.median(later - earlier for earlier, later in itertools.pairwise(times[4:]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--steps", type=int, default=25)
    args = parser.parse_args()
    plain = step_s(args, "axolotl.cli.train", "my.yaml")
    ours = step_s(args, "outlast.cli", "launch", "-m", "axolotl.cli.train", "--groups=1", "--page=off", "--", "my.yaml")
    print(json.dumps({"plain_s": round(plain, 4), "outlast_s": round(ours, 4), "ratio": round(ours / plain, 2)}))


if __name__ == "__main__":
    main()
