"""On GPUs, whose events time the microbatches, two groups divide the one share of `--data-parallel 1`."""

from collections import Counter
from pathlib import Path

from paths import PROGRAMS_DIR
from runs import same_bits
from simgpu.runner import Runner

from outlast.audit import audit
from outlast.core.events import read_events
from tests.system.gpu.test_launch import TWO_GROUPS, launch

SCRIPT = PROGRAMS_DIR / "gpu_slow_microbatches.py"


def test_two_groups_split_a_share_and_change_no_bit(gpu: Runner, tmp_path: Path) -> None:
    alone = launch(gpu, tmp_path / "alone", SCRIPT, "--data-parallel=1", "--groups=1")
    split = launch(gpu, tmp_path / "split", SCRIPT, "--data-parallel=1", *TWO_GROUPS, "--fault_tolerance.detection=wan")
    same_bits(split, audit(read_events(alone)))
    steps = [int(line.split()[0]) for line in {*(tmp_path / "split/computed").read_text().splitlines()}]
    assert sum(step > 4 and num_groups == 2 for step, num_groups in Counter(steps).items()) >= 3
