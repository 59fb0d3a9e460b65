"""A group's ranks train as DDP's do, with a seed and a share of the samples for each rank, or are rejected."""

import json
import os
from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK, EXIT_REFUSED

SCRIPT = str(PROGRAMS_DIR / "ddp_habits.py")


def torchrun(directory: Path, *args: str) -> tuple[int, str]:
    """Run the script on two ranks, and return its exit code and output."""
    command, out = ["-m", "outlast.torchrun", "--nproc-per-node=2", SCRIPT, *args], directory / f"{args[0]}.txt"
    return Forked(command, out, None, os.environ | {"OMP_NUM_THREADS": "1"}, directory).wait(180.0), out.read_text()


@pytest.mark.parametrize("front_end", ["loop", *in_full("trainer")])
def test_the_weights_are_those_of_ddp_and_kills_change_no_bit(tmp_path: Path, front_end: str) -> None:
    weights = []
    for name in ("ddp", front_end):
        code, out = torchrun(tmp_path, name)
        assert code == EXIT_OK, out
        weights.append(json.loads((tmp_path / f"{name}.json").read_text()))
    assert weights[1] == pytest.approx(weights[0], abs=1e-6)

    (groups := tmp_path / "groups").mkdir()
    options = ["--groups=2", "--ranks-per-group=2", "--run-dir=run", "--fault_tolerance.min_replica_size=2"]
    done = outlast("launch", SCRIPT, *options, *EXACT, "--chaos=kill g0 at step 11", "--", front_end, cwd=groups)
    assert done.returncode == EXIT_OK and "kill g0" in done.stdout, done.stdout + done.stderr
    assert json.loads((groups / f"{front_end}.json").read_text()) == weights[1]


@pytest.mark.parametrize(
    ("habits", "message"),
    [
        (["split dataset"], "load different data"),
        *in_full(
            (["numbered"], "load different data"),
            (["split optimizer"], "splits its state among the ranks (KeepsOwnPart"),
            (["split optimizer", "sharded"], "splits its state among the ranks (KeepsOwnPart"),
            (["zero"], "splits its state among the ranks (ZeroRedundancyOptimizer"),
        ),
    ],
)
def test_what_a_rank_keeps_to_itself_is_rejected(tmp_path: Path, habits: list[str], message: str) -> None:
    code, out = torchrun(tmp_path, "loop", *habits)
    assert code == EXIT_REFUSED and message in out and "Traceback" not in out, out
