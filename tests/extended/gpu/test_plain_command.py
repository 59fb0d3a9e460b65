"""What a launch without a pool's options does on a host that has more GPUs than the run has ranks."""

from pathlib import Path

from simgpu.runner import Runner

from outlast.errors import EXIT_OK
from tests.system.gpu.test_plain_command import LIGHTNING


def test_lightning_takes_only_a_gpu_for_each_rank(gpu: Runner, tmp_path: Path) -> None:
    gpu.close()  # the server has imported tests that import outlast, and then no script counts as unmodified
    (script := tmp_path / "train.py").write_text(LIGHTNING)
    done = gpu.outlast("launch", script, "--page=off", "--nproc-per-node=2", cwd=tmp_path, gpus=4)
    assert done.code == EXIT_OK and (tmp_path / "result").read_text() == "4", done.output
