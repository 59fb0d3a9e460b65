"""Semi-synchronous training through a bucket, with real processes: kills, damaged objects, outages and pruning."""

import shutil
from pathlib import Path
from typing import Any

import psutil
import pytest
from runs import Launch, eventually

from outlast.audit import audit
from outlast.events import from_ranges

STEPS, BATCH = 96, 4


def launch(directory: Path, name: str = "run", has_bucket: bool = True, ranks: int = 1, **more: Any) -> Launch:
    settings = {
        "fault_tolerance__detection": 4.0,  # a busy machine may stall a group for seconds
        "fault_tolerance__semi_sync_method": "diloco",
        "fault_tolerance__sync_steps": 4,
        "fault_tolerance__codec": "int4",
        "training__steps": STEPS,
        "training__global_batch_size": BATCH,
        "training__min_unit_ms": 20,
        "checkpoint__interval": 1000,
        **({"fault_tolerance__bucket": directory / "bucket"} if has_bucket else {}),
    }
    return Launch(directory / name, 2, ranks=ranks, **settings | more)


def finish(run: Launch) -> str:
    """Wait for the run to end, assert that it violated no guarantee, and return its final digest."""
    assert "Traceback" not in (output := run.end_in_order()), output
    report = audit(run.events())
    assert report.broken == () and report.finished
    return run.events("digest")[-1]["sha256"]


def kill_and_restart(run: Launch) -> None:
    """Kill g1 after the second round, and wait until it is running again."""
    run.wait_step(8)
    run.kill(1)
    eventually(lambda: sum(e["group"] == 1 for e in run.events("start")) == 2, "the restart of g1")


@pytest.mark.parametrize(
    ("ranks", "more"),
    [
        (1, {}),
        pytest.param(1, {"fault_tolerance__semi_sync_method": "sparseloco"}, marks=pytest.mark.full),
        pytest.param(
            2,
            {
                "fault_tolerance__fragment_sync_delay": 1,
                "model__n_layers": 2,
                "fault_tolerance__num_fragments": 2,
                "fault_tolerance__fragment_update_alpha": 0.5,
            },
            marks=pytest.mark.full,
        ),
    ],
)
def test_a_killed_group_catches_up_from_the_log_and_no_group_listens(tmp_path: Path, ranks: int, more: Any) -> None:
    run = launch(tmp_path, ranks=ranks, **more)
    kill_and_restart(run)
    listening = [c for c in psutil.Process(run.pid_of(0)).net_connections() if c.status == psutil.CONN_LISTEN]
    assert ranks > 1 or [c.laddr.ip for c in listening] == ["127.0.0.1"], "only the rendezvous of its own ranks"
    finish(run)
    heals = [e for e in run.events("heal") if e["group"] == 1]
    assert heals and not any(e["copied"] for e in heals) and heals[0]["replayed"] >= 2
    assert not run.events("snapshot")
    steps = {int(path.name[:8]) for path in (tmp_path / "bucket/rounds").glob("0*")}
    assert max(steps) - min(steps) <= 2, "only the last rounds remain"


@pytest.mark.full
@pytest.mark.parametrize(("ranks", "damage"), [(1, "altered"), (2, "deleted")])
def test_a_group_loads_a_snapshot_if_the_log_is_unusable(tmp_path: Path, ranks: int, damage: str) -> None:
    run = launch(tmp_path, ranks=ranks, training__steps=2 * STEPS)
    run.wait_step(8)
    for directory in (tmp_path / "bucket/rounds").glob("00000000.*"):
        largest = max(directory.iterdir(), key=lambda path: path.stat().st_size)
        shutil.rmtree(directory) if damage == "deleted" else largest.write_bytes(largest.read_bytes()[::-1])
    kill_and_restart(run)
    finish(run)
    assert ("rejected" if damage == "altered" else "missing") in run.events("heal_failed")[0]["cause"]
    assert [e["copied"] for e in run.events("heal")].count(True) == 1


@pytest.mark.full
def test_an_outage_changes_no_bit_and_neither_does_the_bucket(tmp_path: Path) -> None:
    run, rounds = launch(tmp_path, training__steps=32), tmp_path / "bucket/rounds"
    run.wait_step(8)
    for process in (stopped := [psutil.Process(run.pid_of(group)) for group in (0, 1)]):
        process.suspend()
    rounds.rename(tmp_path / "away")
    rounds.touch()
    for process in stopped:
        process.resume()
    eventually(lambda: run.output().count("is unavailable") >= 1, "a warning")
    for process in stopped:
        process.suspend()
    rounds.unlink()
    (tmp_path / "away").rename(rounds)
    for process in stopped:
        process.resume()
    digest = finish(run)
    assert "available again" in run.output()
    assert sum(len(from_ranges(e["work"])) for e in run.events("commit") if e["group"] == 0) == 32 * BATCH
    assert digest == finish(launch(tmp_path, "direct", has_bucket=False, training__steps=32))
