"""Measure the CPU time that `outlast launch` adds to each step of an unmodified LoRA script with many small layers.

    python -m bench lora [--rounds 1] [--steps 40] [--layers 32] [--width 32]

Trains a Llama with LoRA on every linear layer with transformers' Trainer: two microbatches per step, one group, one
thread. The layers are so narrow that a step is almost all Python, which is the part that a GPU can't hide. The
variants' processes take turns step by step, because a shared machine's speed varies within seconds. Prints one line:

    plain, float, exact        median CPU time of a step in milliseconds: `python`, and `outlast launch` with
                               `--data-parallel 1` or with exact accumulation
    float_ratio, exact_ratio   relative to the plain step of the same turn: median, first and third quartile
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

FLAGS = {"plain": None, "float": ["--data-parallel=1"], "exact": ["--groups=1"]}
"""The launcher's flags for each variant."""

SCRIPT = """
import os, sys, time
import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

steps, layers, width = map(int, sys.argv[1:])


class Clock(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        self.write_time()
        while not os.path.exists(f"turn-{state.global_step}"):
            time.sleep(0.01)
        self.write_time()

    def write_time(self):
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


def wait_for_step(process: subprocess.Popen[bytes], directory: Path, step: int) -> list[float]:
    """Wait until a script has ended a step. Return the CPU times at which its steps have ended and begun."""
    deadline, file = time.monotonic() + 600, directory / "times"
    while len(times := file.read_text().split("\n")[:-1] if file.exists() else []) < 2 * step - 1:
        if process.poll() is not None or time.monotonic() > deadline:
            raise ChildProcessError(f"the script in {directory} didn't finish step {step}")
        time.sleep(0.01)
    return [*map(float, times)]


def measure(sizes: dict[str, int]) -> dict[str, list[float]]:
    """Run all variants, and return the CPU seconds of each of their steps after the third."""
    seconds: dict[str, list[float]] = {variant: [] for variant in FLAGS}
    with ExitStack() as stack:
        running = {}
        for variant, flags in FLAGS.items():
            command = ["train.py"] if flags is None else ["-m", "outlast.cli", "launch", "train.py", *flags, "--"]
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="outlast-lora-")))
            (directory / "train.py").write_text(SCRIPT)
            words, env = [sys.executable, *command, *map(str, sizes.values())], os.environ | {"OMP_NUM_THREADS": "1"}
            process = stack.enter_context(subprocess.Popen(words, cwd=directory, env=env, stdout=sys.stderr))
            stack.callback(process.terminate)
            running[variant] = process, directory
        for step in range(1, sizes["steps"] + 1):
            for variant, (process, directory) in running.items():
                (directory / f"turn-{step - 1}").touch()
                times = wait_for_step(process, directory, step)
                seconds[variant] += [times[-1] - times[-2]] if step > 3 else []
        for process, directory in running.values():
            (directory / f"turn-{sizes['steps']}").touch()
            process.wait(600)
    return seconds


def main() -> None:
    """Run the benchmark, and print its result."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="number of runs of each variant")
    parser.add_argument("--steps", type=int, default=40, help="steps per run")
    parser.add_argument("--layers", type=int, default=32, help="number of transformer layers")
    parser.add_argument("--width", type=int, default=32, help="model dimension")
    args = parser.parse_args()
    sizes = {"steps": args.steps, "layers": args.layers, "width": args.width}
    variants = list(FLAGS)
    times: dict[str, list[float]] = {variant: [] for variant in variants}
    for _ in range(args.rounds):
        for variant, seconds in measure(sizes).items():
            times[variant] += seconds
    result: dict[str, object] = {variant: round(1e3 * statistics.median(times[variant]), 1) for variant in variants}
    for variant in variants[1:]:
        ratios = [launched / plain for launched, plain in zip(times[variant], times["plain"], strict=True)]
        result[f"{variant}_ratio"] = [round(statistics.quantiles(ratios, method="inclusive")[i], 3) for i in (1, 0, 2)]
    print(json.dumps(result | {"rounds": args.rounds} | sizes))


if __name__ == "__main__":
    main()
