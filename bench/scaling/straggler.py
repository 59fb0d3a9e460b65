"""Measure whether a straggler at half speed slows down a second group.

    python -m bench straggler [--steps 12] [--units 90] [--repeats 3]

Needs two idle cores. Each group is pinned to one, and the straggler shares its core with a busy loop. The groups first
train independently at the same time, and then together. Prints one JSON line with medians over the repeats:

    fast, slow       microbatches per second of each group on its own
    together         committed microbatches per second of both groups in one job
    ratio            together / (fast + slow); the shortfall is communication and waiting
    even             the ratio that an even split of the microbatches would give: 2 * slow / (fast + slow)
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port
from outlast.trainer.corpus import prepare

WARMUP_STEPS = 4
"""Initial steps that are excluded, during which the groups learn each other's speed."""


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0] if __doc__ else None)
    parser.add_argument("--steps", type=int, default=12, help="steps per run")
    parser.add_argument("--units", type=int, default=90, help="microbatches per step")
    parser.add_argument("--repeats", type=int, default=3, help="number of measurements")
    options = parser.parse_args(argv)
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        sys.exit("straggler: needs two cores")
    with tempfile.TemporaryDirectory(prefix="outlast-uneven-") as name:
        directory = Path(name)
        (directory / "text.txt").write_text(" ".join(str(n * n) for n in range(20_000)))
        prepare([directory / "text.txt"], directory / "corpus")
        rates: list[tuple[float, float, float]] = []
        for number in range(options.repeats):
            alone = [directory / f"alone{n}.{number}" for n in range(2)]
            train(directory, alone, cores, options, together=False)
            both = directory / f"together.{number}"
            train(directory, [both, both], cores, options, together=True)
            rates.append((rate(alone[0], options.units), rate(alone[1], options.units), rate(both, options.units)))
    fast, slow, together = (statistics.median(r[i] for r in rates) for i in range(3))
    result = {
        "bench": "straggler",
        "fast": fast,
        "slow": slow,
        "together": together,
        "ratio": statistics.median(t / (f + s) for f, s, t in rates),
        "even": 2 * slow / (fast + slow),
    }
    print(json.dumps({k: round(v, 3) if isinstance(v, float) else v for k, v in result.items()}))
    return 0


def rate(run_dir: Path, units: int) -> float:
    """Return a run's committed microbatches per second."""
    seconds = {e["step"]: e["seconds"] for e in read_events(run_dir) if e["kind"] == "commit"}
    return units / statistics.median(s for step, s in seconds.items() if step > WARMUP_STEPS)


def train(
    directory: Path, runs: Sequence[Path], cores: Sequence[int], options: argparse.Namespace, together: bool
) -> None:
    """Train two groups, each pinned to a core. The second shares its core with a busy loop."""
    settings = {
        "data.path": directory / "corpus",
        "model.flavor": "demo",
        "model.dim": 128,
        "model.n_layers": 4,
        "model.n_heads": 4,
        "model.n_kv_heads": 2,
        "model.ffn_dim": 384,
        "training.seq_len": 256,
        "training.steps": options.steps,
        "training.local_batch_size": 1,
        "training.global_batch_size": options.units,
        "training.threads": 1,
        "metrics.digest_every": 0,
        "metrics.enable_tensorboard": "false",
        "checkpoint.enable": "false",
    }
    port = free_port()
    env = {"OUTLAST_TOKEN": "bench", "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}"}
    outlast = [sys.executable, "-m", "outlast.cli"]
    with contextlib.ExitStack() as stack:
        loop = [sys.executable, "-c", "while True: pass"]
        stack.enter_context(run_pinned(loop, cores[1], env, directory / "loop.out"))
        if together:
            lighthouse = [
                *outlast,
                "lighthouse",
                f"--bind=127.0.0.1:{port}",
                "--heartbeat-timeout-ms=500",
                "--state=none",
            ]
            stack.enter_context(run_pinned([*lighthouse, "--http=none"], cores[0], env, directory / "lighthouse.out"))
        groups: list[subprocess.Popen[bytes]] = []
        for n, run_dir in enumerate(runs):
            args = [f"--{k}={v}" for k, v in settings.items()] + [f"--job.run_dir={run_dir}"]
            if together:
                args += ["--fault_tolerance.enable", f"--fault_tolerance.replica_id={n}"]
            groups.append(
                stack.enter_context(run_pinned([*outlast, "train", *args], cores[n], env, directory / f"g{n}.out"))
            )
        for n, group in enumerate(groups):
            if group.wait(900):
                sys.exit((directory / f"g{n}.out").read_text())


@contextlib.contextmanager
def run_pinned(command: Sequence[str], core: int, env: dict[str, str], out: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Context manager that runs a command pinned to one core, and kills it on exit."""
    with out.open("wb") as f:
        process = subprocess.Popen(
            ["taskset", "-c", str(core), *command], env=os.environ | env, stdout=f, stderr=subprocess.STDOUT
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
