"""Real groups on simulated GPUs: a kill changes no bit, and outlast's streams wait for each other."""

from pathlib import Path

import pytest
from cases import in_full, in_release
from forked import EXACT
from paths import PROGRAMS_DIR
from runs import same_bits
from simgpu.runner import Runner

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_OK

LOOP = PROGRAMS_DIR / "gpu_loop.py"
TWO_GROUPS = ("--groups=2", "--fault_tolerance.min_replica_size=2")
"""The survivor waits, so the heal needs no timing."""


def launch(gpu: Runner, directory: Path, script: Path, *args: str, **env: str) -> Path:
    """Run a script to completion on four GPUs, and return its run directory."""
    result = gpu.outlast("launch", script, "--run-dir=run", "--page=off", *args, cwd=directory, gpus=4, env=env)
    assert result.code == EXIT_OK and "Traceback" not in result.output, result.output
    assert result.backward_kernels
    return directory / "run"


@pytest.mark.parametrize(
    ("kind", "ranks", "backend"),
    [
        ("in_backward", 1, "gloo"),
        *in_full(("scaled", 1, "nccl"), ("ddp", 2, "gloo"), ("fsdp", 2, "gloo")),
        *in_release(("fsdp", 2, "nccl")),
    ],
)
@pytest.mark.parametrize("mode", ["exact", *in_release("float")])
def test_a_kill_changes_no_bit(kind: str, ranks: int, backend: str, mode: str, gpu: Runner, tmp_path: Path) -> None:
    """With float accumulation, each of the two groups has two terms."""
    accumulation = [f"--data-parallel={4 * ranks}"] if mode == "float" else EXACT
    args = (*accumulation, f"--ranks-per-group={ranks}", "--", kind)
    alone = launch(gpu, tmp_path / "alone", LOOP, "--groups=1", *args)
    options = (*TWO_GROUPS, f"--fault_tolerance.process_group={backend}")
    killed = launch(gpu, tmp_path / "killed", LOOP, *options, *args, MOMENTS="1:3:update")
    same_bits(killed, audit(read_events(alone)))
    assert any(event["kind"] == "heal" for event in read_events(killed))
