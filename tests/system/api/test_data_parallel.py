"""`outlast launch --data-parallel N` computes the bits of plain PyTorch on N ranks, on whichever groups are alive."""

import functools
import json
import os
from pathlib import Path
from typing import Any

import pytest
from cases import in_full, in_release
from forked import Forked, outlast
from paths import PROGRAMS_DIR
from runs import scratch

from outlast.errors import EXIT_OK
from outlast.state.storage import checkpoint_files

SCRIPT = str(PROGRAMS_DIR / "data_parallel_loop.py")


def weights(directory: Path) -> Any:
    return json.loads((directory / "weights.json").read_text())


@functools.cache
def plain_weights(ranks: int, option: str) -> Any:
    """Return the weights that the script trains without outlast."""
    (directory := scratch() / f"plain-{ranks}-{option}").mkdir()
    command = [*["-m", "outlast.torchrun", f"--nproc-per-node={ranks}"] * (ranks > 1), SCRIPT, "plain", option]
    code = Forked(command, directory / "out", None, os.environ | {"OMP_NUM_THREADS": "1"}, directory).wait(240.0)
    assert code == EXIT_OK, (directory / "out").read_text()
    return weights(directory)


def launch(directory: Path, shares: int, groups: int, ranks: int = 1, option: str = "", faults: str = "") -> str:
    """Run the script to its end, and return the output. The survivors of a kill wait, so the heal needs no timing."""
    flags = [f"--data-parallel={shares}", f"--groups={groups}", f"--ranks-per-group={ranks}", "--run-dir=run"]
    flags += [f"--fault_tolerance.min_replica_size={groups}", "--page=off"]
    done = outlast("launch", SCRIPT, *flags, "--", "outlast", option, cwd=directory, MOMENTS=faults)
    assert done.returncode == EXIT_OK and "warning" not in done.stdout, done.stdout + done.stderr
    assert all((directory / fault).exists() for fault in faults.split())
    return done.stdout


@pytest.mark.parametrize(
    ("shares", "groups", "ranks", "option"),
    [
        pytest.param(2, 2, 1, "", id="two groups"),
        *in_release(pytest.param(2, 1, 2, "", id="two ranks")),
        *in_full(pytest.param(2, 1, 1, "", id="one process"), pytest.param(2, 3, 1, "", id="two groups and a spare")),
        *in_release(pytest.param(2, 2, 2, "sharded", id="FSDP2 and a spare")),
        *in_full(pytest.param(1, 2, 1, "compiled", id="compiled and a spare")),
    ],
)
def test_the_bits_are_those_of_plain_pytorch(tmp_path: Path, shares: int, groups: int, ranks: int, option: str) -> None:
    launch(tmp_path, shares, groups, ranks, option, faults="0:2:update 1:4:update" * (groups > 1))
    assert weights(tmp_path) == plain_weights(shares, option)
    saved = checkpoint_files.read_metadata(tmp_path / "run", checkpoint_files.newest_step(tmp_path / "run"))
    assert saved and not saved["adds_separately"], "autograd has added the microbatches"
