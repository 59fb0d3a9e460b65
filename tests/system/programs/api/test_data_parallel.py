"""`outlast launch --data-parallel N` computes the bits of plain PyTorch on N ranks, on whichever groups are alive."""

import json
from pathlib import Path
from typing import Any

import pytest
from cases import in_full, in_release
from forked import TORCH, outlast
from paths import PROGRAMS_DIR
from shared_session import shared_directory

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK

SCRIPT = str(PROGRAMS_DIR / "data_parallel_loop.py")


def weights(directory: Path) -> Any:
    return json.loads((directory / "weights.json").read_text())


def plain_weights(ranks: int, option: str) -> Any:
    """Return the weights that the script trains without outlast."""
    command = [*["-m", "outlast.torchrun", f"--nproc-per-node={ranks}"] * (ranks > 1), SCRIPT, "plain", option]

    def train(directory: Path) -> None:
        code, output = TORCH.run(directory, command, OMP_NUM_THREADS="1")
        assert code == EXIT_OK, output

    return weights(shared_directory("plain-weights", command, train))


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
