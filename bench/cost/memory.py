"""Measure the peak memory per parameter of training, checkpointing and healing, beside plain PyTorch and DDP.

    python -m bench memory [CASE ...] [--dim 512] [--layers 15] [--no-heal]

Trains about 50M parameters with fused AdamW, two microbatches per rank and negligible activations. Needs Linux, glibc
and a C compiler. A case is a program followed by any options, joined by hyphens, such as `run-float-bf16-groups`:

    plain, ddp   PyTorch alone: one process, or two with DistributedDataParallel
    run          the same loop with `outlast.run(..., accumulate_in_backward=True)`
    trainer      the built-in trainer
    unfolded     without `accumulate_in_backward`
    float        float accumulation (`exact=False`) with no other option, as under `--data-parallel`
    bf16         weights, gradients and optimizer state in bfloat16 (not for the trainer)
    fsdp         two ranks per group, with FSDP2
    groups       two groups, one of which is killed and heals

Prints one JSON line per case. For each phase it has the bytes of the fullest rank, above the level before the model
was built, per parameter of that rank's shard:

    device       the peak of torch's tensors, which is what a GPU would hold
    peak         the peak of everything allocated, including host buffers for snapshots, updates and files
    resident     the peak of the resident pages, which adds mapped memory, code, and free blocks that malloc retains

    starting        until the first commit
    training        until the step before the first checkpoint
    checkpointing   until the kill, or the end
    donor           the surviving group after the kill. It also writes checkpoints, and the heal is delayed on purpose
    joiner          the restarted group

No peak is missed, however short: memory_counter.c is preloaded and sees every allocation, including those that malloc
maps, and the kernel tracks the resident peak. A thread collects and resets these peaks, and event times assign them to
phases. Tensors are told from host buffers by their allocator, as outlast allocates the latter with NumPy.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench import ROOT
from bench.common.workloads import tiny_settings
from outlast.core.events import read_events

HERE = Path(__file__).resolve().parent
PROGRAMS, OPTIONS = ("plain", "ddp", "run", "trainer"), ("unfolded", "float", "bf16", "fsdp", "groups")
CASES = [
    *("plain", "ddp", "plain-bf16", "plain-fsdp"),
    *(
        f"run{accumulation}{dtype}{groups}"
        for accumulation in ("-float", "", "-unfolded")
        for dtype in ("", "-bf16")
        for groups in ("", "-groups")
    ),
    *("trainer", "trainer-groups", "run-float-fsdp", "run-fsdp", "trainer-fsdp"),
]
INTERVAL, KILL_STEP, STEPS_WITH_HEAL = 4, 6, 21
PAD_MS = 50
"""The least duration of a microbatch, so that a small model's run lasts until the killed group is back."""


def command(features: Sequence[str], args: argparse.Namespace, directory: Path) -> list[str]:
    """Return the Python arguments that run a case in `directory`."""
    groups, ranks = 1 + ("groups" in features), 1 + ("fsdp" in features or "ddp" in features)
    heals = groups > 1 and not args.no_heal
    steps, vocab = STEPS_WITH_HEAL if heals else INTERVAL + 2, 8 * args.dim
    launch = [f"--groups={groups}", f"--ranks-per-group={ranks}", f"--run-dir={directory / 'run'}", "--page=off"]
    launch += [f"--chaos=kill g1 at step {KILL_STEP}"] * heals
    if "trainer" in features:
        settings = tiny_settings(directory, steps, 2 * groups * ranks, PAD_MS) | {
            "trainer": "bench.cost.memory_training:RecordedTrainer",
            "model.dim": args.dim,
            "model.n_layers": args.layers,
            "model.n_kv_heads": 2,
            "model.ffn_dim": args.dim // 3 * 8,
            "model.vocab_size": vocab,
            "model.tie_embeddings": "no",
            "training.seq_len": 4,
            "training.accumulation": "float" if "float" in features else "exact",
            "parallelism.keep_gathered_mb": 0,  # as on GPUs
            "lr_scheduler.warmup_steps": 1,
            "checkpoint.interval": INTERVAL,
        }
        how = ["launch", *launch] if groups * ranks > 1 else ["train", f"--job.run_dir={directory / 'run'}"]
        return ["-m", "outlast.cli", *how, *(f"--{key}={value}" for key, value in settings.items())]
    microbatches = 2 if groups > 1 else 2 * ranks  # --data-parallel multiplies them
    run_options = {"steps": steps, "microbatches": microbatches, "checkpoint_every": INTERVAL}
    sizes = {"dim": args.dim, "layers": args.layers, "vocab": vocab, "pad_s": PAD_MS / 1000}
    script, argument = "memory_training.py", json.dumps({"features": features, **sizes, "run_options": run_options})
    if groups > 1:
        return ["-m", "outlast.cli", "launch", *launch, f"--data-parallel={groups * ranks}", script, "--", argument]
    torchrun = ["-m", "torch.distributed.run", f"--nproc-per-node={ranks}", "--standalone", "--local-addr=127.0.0.1"]
    return [*torchrun * (ranks > 1), script, argument]


def phase_ends(events: Sequence[dict[str, Any]]) -> dict[str, float]:
    """Return the time at which each phase of a process that started with the run ends, in order."""
    if not events:
        return {"training": math.inf}
    commits = [e for e in events if e["kind"] == "commit"]
    return {
        "starting": min(e["t"] for e in commits),
        "training": max(e["t"] for e in commits if e["step"] == INTERVAL - 1),
        "checkpointing": min((e["t"] for e in events if e["kind"] == "chaos"), default=math.inf),
        "donor": math.inf,
    }


def peaks_by_phase(directory: Path, ends: dict[str, float]) -> dict[str, list[int]]:
    """Return each phase's highest device, allocated and resident bytes in any process, above its first sample."""
    peaks: dict[str, list[int]] = {}
    for path in directory.glob("*.peaks"):
        (began, *base), *samples = map(json.loads, path.read_text().splitlines())
        is_joiner = began > ends.get("checkpointing", math.inf)
        for at, *values in samples:
            phase = "joiner" if is_joiner else next(name for name, end in ends.items() if at <= end)
            highest = peaks.get(phase, [0, 0, 0])
            peaks[phase] = [max(old, new - zero) for old, new, zero in zip(highest, values, base, strict=True)]
    return {phase: peaks[phase] for phase in (*ends, "joiner") if phase in peaks}


def measure(case: str, args: argparse.Namespace, counter: Path) -> dict[str, Any]:
    """Run one case with the `counter` library preloaded, and return its line of output."""
    features = case.split("-")
    with tempfile.TemporaryDirectory(prefix="outlast-memory-") as scratch:
        directory = Path(scratch)
        env = os.environ | {"LD_PRELOAD": str(counter), "BENCH_MEMORY_DIR": scratch, "GLOO_SOCKET_IFNAME": "lo"}
        arguments = [sys.executable, *command(features, args, directory)]
        run = subprocess.run(arguments, cwd=HERE, env=env, capture_output=True, text=True, timeout=900, check=False)
        if run.returncode:
            sys.exit(f"{run.stdout}{run.stderr}memory: case {case} failed with exit code {run.returncode}")
        events = read_events(directory / "run") if (directory / "run").exists() else []
        peaks = peaks_by_phase(directory, phase_ends(events))
        counts = [int(path.read_text()) for path in directory.glob("*.parameters")]
    parameters = counts[0] if counts else next(e["parameters"] for e in events if e["kind"] == "start")
    shard = parameters / (1 + ("fsdp" in features))
    result: dict[str, Any] = {"case": case, "parameters": parameters}
    for phase, values in peaks.items():
        result[phase] = {k: round(v / shard, 1) for k, v in zip(("device", "peak", "resident"), values, strict=True)}
    if events:
        result["checkpoints"] = [e["step"] for e in events if e["kind"] == "checkpoint" and e["action"] == "save"]
        result["heals"] = [{k: e[k] for k in ("step", "copied", "replayed")} for e in events if e["kind"] == "heal"]
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=CASES, metavar="CASE", help=f"default: {' '.join(CASES)}")
    parser.add_argument("--dim", type=int, default=512, help="width of the model")
    parser.add_argument("--layers", type=int, default=15, help="number of blocks")
    parser.add_argument("--no-heal", action="store_true", help="kill no group, and stop after the first checkpoint")
    args = parser.parse_args()
    for program, *options in (case.split("-") for case in args.cases):
        if program not in PROGRAMS or not set(options) <= set(OPTIONS):
            parser.error(f"unknown case {'-'.join([program, *options])}: expected one of {PROGRAMS}, then {OPTIONS}")
    with tempfile.TemporaryDirectory(prefix="outlast-memory-") as scratch:
        counter = Path(scratch, "memory_counter.so")
        source = ROOT / "bench/common/memory_counter.c"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", counter, source], check=True)
        for case in args.cases:
            print(json.dumps(measure(case, args, counter)), flush=True)


if __name__ == "__main__":
    main()
