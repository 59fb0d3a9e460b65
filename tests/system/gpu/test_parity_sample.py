"""One generated program on the simulated GPU. `scripts/check --full` runs all of parity/test_parity.py there."""

from pathlib import Path

from parity.checks import check
from parity.programs import Program
from simgpu.runner import Runner


def test_parity_and_identity(gpu: Runner, tmp_path: Path) -> None:
    program = Program("epochs", "AdamW", dtype="fp16", norm="batch", dropout=True, microbatches=2, replays=True)
    result = gpu.call(check, program, cwd=tmp_path)
    assert result.value is None and result.backward_kernels
