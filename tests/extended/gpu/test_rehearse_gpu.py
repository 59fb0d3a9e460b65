"""`outlast rehearse` with groups that share one GPU."""

from pathlib import Path

from paths import PROGRAMS_DIR
from simgpu.runner import Runner


def test_groups_share_one_gpu(gpu: Runner, tmp_path: Path) -> None:
    monitored = f"--allow-write={Path(gpu.environment()['SIMGPU_LOG']).parent}"  # the simulator reports hazards there
    words = [PROGRAMS_DIR / "rehearsed_loop.py", "--steps=6", monitored, "--", tmp_path]
    result = gpu.outlast("rehearse", *words, cwd=tmp_path, gpus=1)
    assert result.code == 0 and "on the GPU" in result.output and result.backward_kernels, result.output
