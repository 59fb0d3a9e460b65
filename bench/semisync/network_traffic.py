"""Measure the network traffic per trained token of semi-synchronous training and of float32 data parallelism.

    python -m bench network_traffic [--groups 3] [--sync-steps 30] [--rounds 4] [--codecs fp32 int4] [--folder DIR]

`outlast launch` trains a model of about a million parameters, first with an all-reduce in every step
(`training.accumulation = "float"`), and then with DiLoCo for each codec. The kernel counts all TCP bytes that the
groups send until the last commit, including quorum requests and heartbeats. Prints one JSON line with each run's bytes
per token, and its reduction factor relative to data parallelism.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from outlast.core.events import read_events
from outlast.core.gradients.interface import Totals
from outlast.trainer import Trainer
from outlast.trainer.corpus import prepare

SETTINGS = {
    "model.flavor": "demo",
    "training.seq_len": 16,
    "training.local_batch_size": 1,
    "training.accumulation": "float",
    "training.threads": 1,
    "checkpoint.enable": "false",
    "metrics.digest_every": 0,
    "metrics.enable_tensorboard": "false",
}


class TrafficCountingTrainer(Trainer):
    """A trainer that adds `sent_bytes` to its commit events, as semi-synchronous training does."""

    def commit(self, totals: Totals, **fields: Any) -> None:
        sent_bytes, _ = self.coordinator.connection.collectives.take_traffic()
        super().commit(totals, sent_bytes=sent_bytes, **fields)


def measure(directory: Path, name: str, settings: dict[str, Any]) -> float:
    """Launch a run, and return the bytes that all groups sent per trained token."""
    run_dir = directory / name
    args = [f"--{key}={value}" for key, value in (SETTINGS | settings).items()]
    command = [sys.executable, "-m", "outlast.cli", "launch", f"--run-dir={run_dir}", *args]
    subprocess.run(command, stdout=sys.stderr, check=True)
    commits = [e for e in read_events(run_dir) if e["kind"] == "commit"]
    tokens = sum({e["step"]: e["tokens"] for e in commits}.values())
    return sum(e["sent_bytes"] for e in commits) / tokens


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, default=3, help="number of replica groups")
    parser.add_argument("--sync-steps", type=int, default=30, help="inner steps per round (H)")
    parser.add_argument("--rounds", type=int, default=4, help="number of rounds")
    parser.add_argument("--codecs", nargs="+", default=["fp32", "int4"], help="codecs to measure")
    parser.add_argument("--folder", type=Path, help="keep the corpus and runs here (default: a temporary directory)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="outlast-wire-") as scratch:
        directory = options.folder or Path(scratch)
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "text.txt").write_text(" ".join(str(n * n) for n in range(20_000)))
        prepare([directory / "text.txt"], directory / "corpus")
        settings = {
            "data.path": directory / "corpus",
            "groups": options.groups,
            "training.global_batch_size": options.groups,
            "training.steps": options.sync_steps * options.rounds,
        }
        trainer = "bench.semisync.network_traffic:TrafficCountingTrainer"
        sent = {"data parallel": measure(directory, "parallel", settings | {"trainer": trainer})}
        for codec in options.codecs:
            diloco = {"semi_sync_method": "diloco", "sync_steps": options.sync_steps, "codec": codec}
            sent[codec] = measure(directory, codec, settings | {f"fault_tolerance.{k}": v for k, v in diloco.items()})
    result = {name: {"bytes": round(b, 1), "fewer": round(sent["data parallel"] / b, 2)} for name, b in sent.items()}
    print(json.dumps({"groups": options.groups, "sync_steps": options.sync_steps, **result}))


if __name__ == "__main__":
    main()
