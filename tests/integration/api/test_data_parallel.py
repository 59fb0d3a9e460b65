"""`outlast launch --data-parallel N` computes the bits of plain PyTorch on N ranks, on whichever groups are alive."""

import functools
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from forked import Forked, outlast
from paths import SUPPORT
from runs import scratch

from outlast.errors import EXIT_OK
from outlast.events import read_events
from outlast.state.storage import checkpoint_files

SCRIPT = str(SUPPORT / "data_parallel_loop.py")
full = pytest.mark.full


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
        pytest.param(2, 1, 2, "", id="two ranks", marks=full),
        pytest.param(2, 1, 1, "", id="one process", marks=full),
        pytest.param(2, 3, 1, "", id="two groups and a spare", marks=full),
        pytest.param(2, 2, 2, "sharded", id="FSDP2 and a spare", marks=full),
        pytest.param(1, 2, 1, "compiled", id="compiled and a spare", marks=full),
    ],
)
def test_the_bits_are_those_of_plain_pytorch(tmp_path: Path, shares: int, groups: int, ranks: int, option: str) -> None:
    launch(tmp_path, shares, groups, ranks, option, faults="0:2:update 1:4:update" * (groups > 1))
    assert weights(tmp_path) == plain_weights(shares, option)
    saved = checkpoint_files.read_metadata(tmp_path / "run", checkpoint_files.newest_step(tmp_path / "run"))
    assert saved and not saved["adds_separately"], "autograd has added the microbatches"


@full
@pytest.mark.parametrize(("groups", "ranks"), [(1, 1), (3, 1), (1, 2)])
def test_a_run_resumes_on_other_groups_and_ranks(tmp_path: Path, groups: int, ranks: int) -> None:
    """Two shares have one sum, however they are divided into terms."""
    launch(tmp_path, 2, 2)
    for finished in (tmp_path / "run/done.json", tmp_path / "weights.json"):
        finished.unlink()
    shutil.rmtree(sorted((tmp_path / "run/checkpoints").glob("step-*"))[-1])
    out = launch(tmp_path, 2, groups, ranks)
    assert "resumed from step 3" in out and ("so rounding differs" in out) == (ranks > 1)
    assert weights(tmp_path) == plain_weights(2, "")


@full
def test_a_run_replays(tmp_path: Path) -> None:
    launch(tmp_path, 4, 2, faults="1:2:update")
    assert {tuple(e["shares"]) for e in read_events(tmp_path / "run") if e["kind"] == "start"} == {(4, 1)}
    for argument in ("--verify", "--step=5"):
        done = outlast("replay", "run", argument, cwd=tmp_path)
        assert done.returncode == EXIT_OK and "identical" in done.stdout, done.stdout + done.stderr
