"""`outlast.batches`: a number always yields the same batch, in any process and in any order of access."""

import os
from pathlib import Path

from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR
from runs import alive
from torch.utils.data import (
    DataLoader,
)

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK
from outlast.programs.data.indexed_loader import batches
from tests.unit.programs.data.test_indexed_loader import Noisy, as_lists

SCRIPT = PROGRAMS_DIR / "own_batches.py"


def test_workers_return_the_same_batches_in_any_order() -> None:
    """Cover right and wrong predictions, distant numbers, and a repeated number."""
    in_process = batches(Noisy(), batch_size=5, seed=4)
    read = batches(DataLoader(Noisy(), 5, shuffle=True, num_workers=2), seed=4)
    numbers = [0, 0, 1, 2, 3, 8, 9, 10, 11, 16, 17, 3, 2, 1000, 18, 19]
    got = {number: as_lists(read[number]) for number in numbers}
    assert got == {number: as_lists(in_process[number]) for number in sorted(numbers, reverse=True)}
    assert len({str(batch) for batch in got.values()}) == len(got), "each batch has a different seed"


def test_a_loop_over_a_loader_stays_bitwise_identical_when_a_group_dies(tmp_path: Path) -> None:
    """Also check that the dead group's workers exit with it."""
    (tmp_path / "alone").mkdir()
    out = tmp_path / "alone" / "out.txt"
    assert Forked([str(SCRIPT)], out, None, os.environ, tmp_path / "alone").wait(120.0) == EXIT_OK, out.read_text()
    options = ["--run-dir", str(tmp_path / "run"), "--fault_tolerance.detection=0.2", "--groups", "2"]
    done = outlast("launch", SCRIPT, *options, *EXACT, cwd=tmp_path, DIES="16")
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    readers = (tmp_path / "died").read_text().split()
    assert readers and not any(alive(int(reader)) for reader in readers)
    digests = [checkpoint_files.done_marker(directory / "run") for directory in (tmp_path, tmp_path / "alone")]
    assert digests[0] and digests[1] and digests[0]["digest"] == digests[1]["digest"]
