"""`outlast launch --data-parallel N` computes the bits of plain PyTorch on N ranks, on whichever groups are alive."""

import shutil
from pathlib import Path

import pytest
from cases import in_full
from forked import outlast

from outlast.core.events import read_events
from outlast.errors import EXIT_OK
from tests.system.programs.api.test_data_parallel import launch, plain_weights, weights


@pytest.mark.parametrize(("groups", "ranks"), [(1, 1), *in_full((3, 1), (1, 2))])
def test_a_run_resumes_on_other_groups_and_ranks(tmp_path: Path, groups: int, ranks: int) -> None:
    """Two shares have one sum, however they are divided into terms."""
    launch(tmp_path, 2, 2)
    for finished in (tmp_path / "run/done.json", tmp_path / "weights.json"):
        finished.unlink()
    shutil.rmtree(sorted((tmp_path / "run/checkpoints").glob("step-*"))[-1])
    out = launch(tmp_path, 2, groups, ranks)
    assert "resumed from step 3" in out and ("so rounding differs" in out) == (ranks > 1)
    assert weights(tmp_path) == plain_weights(2, "")


def test_a_run_replays(tmp_path: Path) -> None:
    launch(tmp_path, 4, 2, faults="1:2:update")
    assert {tuple(e["shares"]) for e in read_events(tmp_path / "run") if e["kind"] == "start"} == {(4, 1)}
    for argument in ("--verify", "--step=5"):
        done = outlast("replay", "run", argument, cwd=tmp_path)
        assert done.returncode == EXIT_OK and "identical" in done.stdout, done.stdout + done.stderr
