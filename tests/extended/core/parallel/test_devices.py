"""A launch without a GPU prints one line and starts nothing."""

from pathlib import Path

from forked import outlast

from outlast.errors import EXIT_REFUSED


def test_launch_without_a_gpu_prints_one_line_and_starts_nothing(tmp_path: Path) -> None:
    done = outlast("launch", "--fault_tolerance.process_group=nccl", cwd=tmp_path, CUDA_VISIBLE_DEVICES="")
    assert done.returncode == EXIT_REFUSED and not done.stdout and not list(tmp_path.iterdir())
    assert done.stderr.count("\n") == 1 and "torch sees no GPU" in done.stderr
