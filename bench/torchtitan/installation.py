"""Builds the commands that run torchtitan through the files in adapter/, and reads the adapter's step logs."""

import argparse
import json
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from bench.common.workloads import Workload

ADAPTER_DIR = Path(__file__).resolve().parent / "adapter"
TITAN_DIR = Path(sys.prefix) / "titan-0.3"
"""torchtitan and what it needs besides outlast's packages. bench/torchtitan/setup installs them."""
TRITON_DIR = Path(sys.prefix) / "triton"
"""Exists only with a CPU build of torch, which doesn't bring Triton."""
REQUIRED_PROGRAMS = ("torchrun", "torchft_lighthouse")


@dataclass(frozen=True)
class Peer:
    """An installation of torchtitan and torchft.

    Attributes:
        adapter_dir: The directory that holds `train.py`.
        python: The interpreter of the virtual environment.
        emulates_mixed_precision: Whether weights and their gradients are rounded to bfloat16 around float32 kernels.
    """

    adapter_dir: Path
    python: Path
    emulates_mixed_precision: bool = False

    def train_command(
        self,
        directory: Path,
        group: int = 0,
        ranks: int = 1,
        max_restarts: int = 0,
        on_outlast: bool = False,
        address: str = "127.0.0.1",
    ) -> list[str]:
        """Return the torchrun command for one group, or for a plain run. It needs the variables from `env`."""
        command = [str(self.python.parent / "torchrun"), f"--nproc-per-node={ranks}", f"--max-restarts={max_restarts}"]
        command += ["--rdzv-backend=c10d", "--rdzv-endpoint=localhost:0", f"--local-addr={address}"]
        if on_outlast:  # as docs/guides/torchtitan.md describes
            command += ["-m", "outlast.titan.train", "--module=job_config", "--config=benchmark"]
            command += [f"--dump_folder={directory / 'dump'}", f"--fault_tolerance.replica_id={group}"]
            return [*command, f"--outlast.job.run_dir={directory}"]
        return [*command, str(self.adapter_dir / "train.py"), str(directory), str(group)]

    def launch_command(self, directory: Path, work: Workload, options: Sequence[str] = ()) -> list[str]:
        """Return the command that trains the same config with outlast instead of torchft. It needs `env` too."""
        command = [str(self.python), "-m", "outlast.cli", "launch", "-m", "torchtitan.train", f"--run-dir={directory}"]
        command += [f"--ranks-per-group={work.ranks}", f"--training.threads={work.threads}"]
        command += [f"--training.accumulation={work.accumulation}", *options]
        return [*command, "--", "--module=job_config", "--config=benchmark", f"--dump_folder={directory / 'dump'}"]

    def env(self, work: Workload, lighthouse_port: int = 0) -> dict[str, str]:
        """Return the environment variables with which the adapter finds torchtitan and the workload."""
        paths = [self.adapter_dir, TITAN_DIR, TRITON_DIR, os.environ.get("PYTHONPATH")]
        return {
            "PEER_WORKLOAD": json.dumps(asdict(work)),
            "PEER_MIXED_PRECISION": str(int(self.emulates_mixed_precision)),
            "OMP_NUM_THREADS": str(work.threads),
            "PYTHONPATH": os.pathsep.join(str(path) for path in paths if path),
            "HF_HUB_OFFLINE": "1",
            "TORCHDYNAMO_DISABLE": "1",
            "OUTLAST_PRELOAD": "job_config,torchtitan.experiments.torchft.llama3.config_registry",
        } | ({"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{lighthouse_port}"} if lighthouse_port else {})


def add_peer_arguments(parser: argparse.ArgumentParser) -> None:
    """Add `--skip-peer`."""
    parser.add_argument("--skip-peer", action="store_true", help="measure only outlast")


def require_peer(parser: argparse.ArgumentParser) -> Peer:
    """Return the installation, or exit with a one-line error if it is incomplete."""
    peer = Peer(ADAPTER_DIR, Path(sys.executable))
    for path in (TITAN_DIR, *(peer.python.parent / name for name in REQUIRED_PROGRAMS)):
        if not path.exists():
            remedy = "run bench/torchtitan/setup, and use the Python that it names"
            parser.exit(2, f"{parser.prog}: torchtitan or torchft is not installed: {path} not found; {remedy}\n")
    return peer


def read_step_log(directory: Path, group: int | str = "*") -> list[dict[str, Any]]:
    """Return the records of a group's incarnations, or of all groups, in time order. See `StepLog` in the adapter."""
    records: list[dict[str, Any]] = []
    for file in (directory / "steps").glob(f"g{group}.*.jsonl"):
        records += map(json.loads, file.read_text().split("\n")[:-1])  # the last line may be incomplete
    return sorted(records, key=lambda record: record["t"])
