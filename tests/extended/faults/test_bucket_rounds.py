"""Semi-synchronous training through a bucket, with real processes: kills, damaged objects, outages and pruning."""

import shutil
from pathlib import Path

import psutil
import pytest
from cases import in_full
from runs import eventually

from outlast.core.events import from_ranges
from tests.system.faults.test_bucket_rounds import BATCH, STEPS, finish, kill_and_restart, launch


@pytest.mark.parametrize(("ranks", "damage"), [(1, "altered"), *in_full((2, "deleted"))])
def test_a_group_loads_a_snapshot_if_the_log_is_unusable(tmp_path: Path, ranks: int, damage: str) -> None:
    run = launch(tmp_path, ranks=ranks, held=True)
    run.wait_step(8)
    for directory in (tmp_path / "bucket/rounds").glob("00000000.*"):
        largest = max(directory.iterdir(), key=lambda path: path.stat().st_size)
        shutil.rmtree(directory) if damage == "deleted" else largest.write_bytes(largest.read_bytes()[::-1])
    kill_and_restart(run)
    finish(run)
    assert ("rejected" if damage == "altered" else "missing") in run.events("heal_failed")[0]["cause"]
    assert [e["copied"] for e in run.events("heal")].count(True) == 1


def test_an_outage_changes_no_bit_and_neither_does_the_bucket(tmp_path: Path) -> None:
    run, rounds = launch(tmp_path, held=True), tmp_path / "bucket/rounds"
    run.wait_step(8)
    for process in (stopped := [psutil.Process(run.pid_of(group)) for group in (0, 1)]):
        process.suspend()
    rounds.rename(tmp_path / "away")
    rounds.touch()
    for process in stopped:
        process.resume()
    run.release()
    eventually(lambda: run.output().count("is unavailable") >= 1, "a warning")
    for process in stopped:
        process.suspend()
    rounds.unlink()
    (tmp_path / "away").rename(rounds)
    for process in stopped:
        process.resume()
    digest = finish(run)
    assert "available again" in run.output()
    assert sum(len(from_ranges(e["work"])) for e in run.events("commit") if e["group"] == 0) == STEPS * BATCH
    assert digest == finish(launch(tmp_path, "direct", has_bucket=False))
