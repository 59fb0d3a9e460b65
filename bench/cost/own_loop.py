"""Measure what outlast costs a script that has its own loop: in each step, and to resume late in a long epoch.

    python -m bench own_loop resnet|lora [--steps 200]
    python -m bench own_loop resume [--batches 100000]

`resnet` trains ResNet-18 on batches of four 32x32 images. `lora` trains adapters on a Llama with 32 layers of width 16,
whose arithmetic is negligible. Both run plainly and under `outlast launch`, with its default checkpoints. Prints one
JSON line, with the training thread's CPU time per step after the tenth:

    plain_ms, launched_ms, ratio    the medians
    mean_ratio                      the ratio of the means, which includes checkpoints and verification records

`resume` stops a loop over a shuffled loader in its 10th batch, and in the 10th from its end. It prints `early_s`,
`late_s` and their `ratio`: the CPU time of a whole launch that resumes and makes one step, with all of its processes.
"""

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path

STEPS = """
import sys, time, torch, transformers
from torch.utils.data import DataLoader
kind, steps = sys.argv[1], int(sys.argv[2])
torch.manual_seed(0)
if kind == "resnet":
    sizes = {"depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512], "layer_type": "basic", "num_labels": 10}
    model = transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes))
    optimizer, size, parts = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9), 4, 1
    rows = [{"pixel_values": torch.randn(3, 32, 32), "labels": i % 10} for i in range(size * steps)]
else:
    import peft
    sizes = {"num_hidden_layers": 32, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes, vocab_size=32))
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules="all-linear"))
    optimizer, size, parts = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], fused=True), 1, 2
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(32, (parts * steps, 4))]
times = open("times", "w", buffering=1)
for i, batch in enumerate(DataLoader(rows, size, shuffle=True), 1):
    model(**batch).loss.backward()
    if i % parts == 0:
        optimizer.step()
        optimizer.zero_grad()
        print(time.thread_time(), file=times)
"""
RESUME = """
import os, signal, sys, torch
from torch.utils.data import DataLoader
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.0)
for i, batch in enumerate(DataLoader(range(8 * int(sys.argv[1])), 8, shuffle=True)):
    if i == 0 or i >= int(os.environ["STOP_AT"]):
        model(batch[:1].float()).backward()
        optimizer.step()
    if i >= int(os.environ["STOP_AT"]):
        os.kill(os.getpid(), signal.SIGTERM)
"""
LAUNCH = (sys.executable, "-m", "outlast.cli", "launch", "train.py", "--data-parallel=1", "--run-dir=run", "--page=off")


def run(directory: str, *command: object, code: int = 0, **env: str) -> float:
    """Run a command, and return the CPU time of all its processes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    env = os.environ | {"OMP_NUM_THREADS": "1", **env}
    done = subprocess.run([*map(str, command)], cwd=directory, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def time_steps(*command: object) -> list[float]:
    """Return the seconds of each step after the tenth."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "train.py").write_text(STEPS)
        run(directory, *command)
        return [b - a for a, b in pairwise(map(float, Path(directory, "times").read_text().split()[10:]))]


def time_resume(batches: int, position: int) -> float:
    """Return the seconds of a launch that resumes at a position, and stops again."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "train.py").write_text(RESUME)
        run(directory, *LAUNCH, "--", batches, code=143, STOP_AT=str(position))
        return run(directory, *LAUNCH, "--", batches, code=143, STOP_AT=str(position))


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=("resnet", "lora", "resume"))
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batches", type=int, default=100_000)
    args = parser.parse_args()
    if args.kind == "resume":
        early_s, late_s = (time_resume(args.batches, position) for position in (10, args.batches - 10))
        result = {"early_s": early_s, "late_s": late_s, "ratio": late_s / early_s}
    else:
        plain = time_steps(sys.executable, "train.py", args.kind, args.steps)
        launched = time_steps(*LAUNCH, "--", args.kind, args.steps)
        plain_ms, launched_ms = (1000 * statistics.median(each) for each in (plain, launched))
        result = {"plain_ms": plain_ms, "launched_ms": launched_ms, "ratio": launched_ms / plain_ms}
        result["mean_ratio"] = statistics.mean(launched) / statistics.mean(plain)
    print(json.dumps({"kind": args.kind} | {key: round(value, 3) for key, value in result.items()}))


if __name__ == "__main__":
    main()
