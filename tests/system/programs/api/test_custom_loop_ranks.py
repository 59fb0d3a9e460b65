"""`outlast.run` rejects state that differs between a group's ranks."""

import os
from pathlib import Path

from forked import Forked
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_REFUSED

SCRIPT = str(PROGRAMS_DIR / "own_ranks.py")


def run_ranks(count: int, directory: Path, *args: str) -> tuple[int, str]:
    """Run the script under torchrun as one group, and return its exit code and output."""
    run = ["-m", "outlast.torchrun", f"--nproc-per-node={count}", SCRIPT, *args]
    out = directory / f"{count}.txt"
    return Forked(run, out, None, os.environ | {"OMP_NUM_THREADS": "1"}, directory).wait(120.0), out.read_text()


def test_state_that_differs_between_ranks_is_rejected_in_one_line(tmp_path: Path) -> None:
    code, out = run_ranks(2, tmp_path, "unsharded", "run", "by rank")
    assert code == EXIT_REFUSED, out
    assert "AdamW.param_groups.0.lr is " in out and "Traceback" not in out
