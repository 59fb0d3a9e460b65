"""Measure what the state of a script with its own loop costs under `outlast launch`, beside the plain script.

    python -m bench own_loop_state history [--size 50000]
    python -m bench own_loop_state language_model [--size 8192]
    python -m bench own_loop_state model|array|tensor|new_array|dataset [--size 400]

Each prints one JSON line.

`history` has a list of `--size` dictionaries with four numbers each, which training has appended. `pause_s` is the
median CPU time that the training thread takes for a step with a checkpoint, less the plain script's. `pickle_s` is that
of pickling the list, and `first_pause_s` that of the first checkpoint.

`language_model` trains a small one with AdamW and a vocabulary of `--size` tokens. The last batch's logits stay in a
variable, and the tokens in an array that never changes. Each is larger than the weights and the optimizer's state, to
whose size `checkpoint_ratio` compares a checkpoint's. On a GPU, `gpu_peak_ratio` compares the peak of a launch and its
resume with the plain script's. To use the tests' simulated GPU, set `PYTHONPATH=$PWD/tests/support/simgpu/site`.

The others have `--size` MB in a model with AdamW, or in a NumPy array or a tensor in which each step writes a row.
The first step creates `new_array`, and `dataset` is a slice of an array's columns that never changes. The script is
stopped after a checkpoint, and is resumed for two more. `first_launch` and `resume` are the growth of its process's
peak resident memory after its imports, less the plain script's, relative to that size. `pause_s` is as above.
"""

import argparse
import json
import statistics
import sys
import tempfile
from pathlib import Path
from typing import Any

from bench.common.cpu_time_comparison import PLAIN
from bench.cost.own_loop import LAUNCH, run

INTERVAL = 5
STOP_STEP = 8
SCRIPT = """
import json, os, pickle, random, signal, sys, threading, time
import numpy as np, torch, torch._dynamo
from torch import nn

def memory(field):
    with open("/proc/self/status") as status:
        return next(1024 * int(line.split()[1]) for line in status if line.startswith(field))

def report(**figures):
    with open(os.environ["FIGURES"], "a") as file:
        print(json.dumps(figures), file=file)

def end_step(step):
    gpu_peak = torch.cuda.max_memory_allocated() if torch.cuda.is_initialized() else 0
    report(step=step, cpu_s=time.thread_time(), host_peak=memory("VmHWM") - memory_at_start, gpu_peak=gpu_peak)
    for thread in threading.enumerate():  # so that no checkpoint is postponed
        if thread.name.startswith("checkpoint"):
            thread.join(600)
    if step == int(os.environ["STOP_AT"]):
        os.kill(os.getpid(), signal.SIGTERM)

kind, size = sys.argv[1], int(sys.argv[2])
memory_at_start = memory("VmRSS")
torch.manual_seed(0)
device = "cuda" if kind == "language_model" and torch.cuda.is_available() else "cpu"
if kind == "language_model":
    model = nn.Sequential(nn.Embedding(size, 16), nn.Linear(16, 64), nn.GELU(), nn.Linear(64, 16), nn.Linear(16, size))
    tokens = np.random.default_rng(0).integers(size, size=1024 * size)
elif kind == "model":
    model = nn.Sequential(*(nn.Linear(512, 512) for _ in range(size // 3)))
else:
    model = nn.Linear(512, 1)
rows = torch.ones(size * 256 if kind in ("array", "tensor", "dataset") else 0, 1024)
if kind != "tensor":
    rows = rows.numpy()[:, 1:] if kind == "dataset" else rows.numpy()
optimizer = torch.optim.AdamW(model.to(device).parameters(), fused=device == "cpu")
history, losses = [], []

for epoch in range(4):
    for step in range(5 * epoch + 1, 5 * epoch + 6):
        if kind == "language_model":
            batch = torch.from_numpy(tokens[step * 513 : (step + 1) * 513]).to(device)
            logits = model(batch[:-1])
            loss = nn.functional.cross_entropy(logits, batch[1:])
        else:
            loss = model(torch.randn(1, 512)).square().mean()
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
        optimizer.zero_grad()
        if kind == "new_array" and step == 1:
            rows = np.ones((size * 256, 1024), np.float32)
        if kind in ("array", "tensor", "new_array"):
            rows[step] = loss.item()
        while kind == "history" and len(history) < size:
            history.append({"step": len(history), "loss": random.random(), "lr": 0.1, "accuracy": random.random()})
        end_step(step)

end_step(step + 1)
started_at = time.thread_time()
pickle.dumps(history)
pickle_s = time.thread_time() - started_at
state_bytes = 3 * sum(p.nbytes for p in model.parameters()) + rows.nbytes
report(state_bytes=state_bytes, pickle_s=pickle_s)
"""


def train(directory: Path, kind: str, size: int, is_plain: bool = False, stop_at: int = 0) -> list[dict[str, Any]]:
    """Run the script in a directory, and return what it has reported after each step, and at its end."""
    directory.mkdir(exist_ok=True)
    (directory / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-c", PLAIN] if is_plain else [*LAUNCH, f"--checkpoint.interval={INTERVAL}", "--"]
    with tempfile.NamedTemporaryFile("r") as figures:
        run(
            str(directory), *command, kind, size, code=143 if stop_at else 0, STOP_AT=str(stop_at), FIGURES=figures.name
        )
        return [*map(json.loads, figures)]


def pauses(launched: list[dict[str, Any]], plain: list[dict[str, Any]]) -> list[float]:
    """Return the CPU seconds that each checkpoint but the last has added to its step."""

    def seconds(reports: list[dict[str, Any]], step: int) -> float:
        times = {each["step"]: each["cpu_s"] for each in reports[:-1]}
        return times[step + 1] - times[step]

    steps = [each["step"] for each in launched[:-3] if each["step"] % INTERVAL == 0]
    return [seconds(launched, step) - seconds(plain, step) for step in steps]


def measure_pause(scratch: Path, size: int) -> dict[str, float]:
    """Return the CPU seconds of a checkpoint's pause, and of pickling the history."""
    plain = train(scratch / "plain", "history", size, is_plain=True)
    launched = train(scratch / "launched", "history", size)
    added = pauses(launched, plain)
    return {"pause_s": statistics.median(added), "first_pause_s": added[0], "pickle_s": plain[-1]["pickle_s"]}


def measure_sizes(scratch: Path, kind: str, size: int) -> dict[str, float]:
    """Return the relative sizes of a checkpoint and of the peak memory, through a stop and a resume."""

    def peak(reports: list[dict[str, Any]], name: str) -> int:
        return max(each.get(name, 0) for each in reports)

    plain = train(scratch / "plain", kind, size, is_plain=True)
    state_bytes = plain[-1]["state_bytes"]
    first = train(scratch / "launched", kind, size, stop_at=STOP_STEP)
    checkpoint = max((scratch / "launched/run/checkpoints").iterdir())
    figures = {"checkpoint_ratio": sum(file.stat().st_size for file in checkpoint.iterdir()) / state_bytes}
    resumed = train(scratch / "launched", kind, size)
    if kind != "language_model":
        figures["pause_s"] = statistics.median(pauses(resumed, plain))
        for name, reports in (("first_launch", first), ("resume", resumed)):
            figures[name] = (peak(reports, "host_peak") - peak(plain, "host_peak")) / state_bytes
    if gpu_peak := peak(plain, "gpu_peak"):
        figures["gpu_peak_ratio"] = peak(first + resumed, "gpu_peak") / gpu_peak
    return {"state_mb": state_bytes / 2**20} | figures


def main() -> None:
    """Run the benchmark."""
    sizes = {"history": 50_000, "language_model": 8192}
    sizes |= dict.fromkeys(("model", "array", "tensor", "new_array", "dataset"), 400)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=sizes)
    parser.add_argument("--size", type=int)
    args = parser.parse_args()
    size = args.size or sizes[args.kind]
    with tempfile.TemporaryDirectory() as scratch:
        if args.kind == "history":
            figures = measure_pause(Path(scratch), size)
        else:
            figures = measure_sizes(Path(scratch), args.kind, size)
    print(json.dumps({"kind": args.kind, "size": size} | {name: round(value, 3) for name, value in figures.items()}))


if __name__ == "__main__":
    main()
