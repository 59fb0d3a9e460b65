"""Measure the CPU time that `outlast launch` adds to each step of an unmodified LoRA script with many small layers.

    python bench/lora.py [--rounds 3] [--steps 24] [--layers 32] [--width 32]

Trains a Llama with LoRA on every linear layer with transformers' Trainer: two microbatches per step, one group, one
thread. The layers are so narrow that a step is almost all Python, which is the part that a GPU can't hide. Each round
runs every variant in a separate process, in rotating order. Prints one JSON line:

    plain, float, exact        median CPU time of a step in milliseconds: `python`, and `outlast launch` with
                               `--data-parallel 1` or with exact accumulation
    float_ratio, exact_ratio   relative to plain: median, minimum and maximum over the rounds
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from hf import median_step

FLAGS = {"plain": None, "float": ["--data-parallel=1"], "exact": ["--groups=1"]}
"""The launcher's flags for each variant."""

SCRIPT = """
import json, pathlib, sys, time
import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

steps, layers, width = map(int, sys.argv[1:])


class Clock(TrainerCallback):
    def on_step_end(self, *args, **kwargs):
        with open("times", "a") as file:
            print(time.process_time(), file=file)


torch.manual_seed(0)
config = LlamaConfig(
    vocab_size=256, hidden_size=width, intermediate_size=2 * width, num_hidden_layers=layers, num_attention_heads=4
)
model = get_peft_model(LlamaForCausalLM(config), LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"))
data = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4 * steps, 32))]
arguments = TrainingArguments(
    "out",
    max_steps=steps,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    save_strategy="no",
    report_to="none",
    use_cpu=True,
    disable_tqdm=True,
)
Trainer(model, arguments, train_dataset=data, callbacks=[Clock()]).train()
"""


def measure(variant: str, sizes: dict[str, int]) -> float:
    """Run the script, and return the median CPU time of a step in seconds."""
    flags = FLAGS[variant]
    command = ["train.py"] if flags is None else ["-m", "outlast.cli", "launch", "train.py", *flags, "--"]
    with tempfile.TemporaryDirectory(prefix="outlast-lora-") as directory:
        Path(directory, "train.py").write_text(SCRIPT)
        subprocess.run(
            [sys.executable, *command, *map(str, sizes.values())],
            cwd=directory,
            env=os.environ | {"OMP_NUM_THREADS": "1"},
            stdout=sys.stderr,
            check=True,
            timeout=1200,
        )
        return median_step([float(line) for line in Path(directory, "times").read_text().split()])


def main() -> None:
    """Run the benchmark, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="number of runs of each variant")
    parser.add_argument("--steps", type=int, default=24, help="steps per run")
    parser.add_argument("--layers", type=int, default=32, help="number of transformer layers")
    parser.add_argument("--width", type=int, default=32, help="model dimension")
    args = parser.parse_args()
    sizes = {"steps": args.steps, "layers": args.layers, "width": args.width}
    variants = list(FLAGS)
    times: dict[str, list[float]] = {variant: [] for variant in variants}
    for number in range(args.rounds):
        first = number % len(variants)
        for variant in variants[first:] + variants[:first]:
            times[variant].append(measure(variant, sizes))
    result: dict[str, object] = {variant: round(1e3 * statistics.median(times[variant]), 1) for variant in variants}
    for variant in variants[1:]:
        ratios = [launched / plain for launched, plain in zip(times[variant], times["plain"], strict=True)]
        result[f"{variant}_ratio"] = [round(pick(ratios), 3) for pick in (statistics.median, min, max)]
    print(json.dumps(result | {"rounds": args.rounds} | sizes))


if __name__ == "__main__":
    main()
