"""Semi-synchronous training through a bucket, with real processes: kills, damaged objects, outages and pruning."""

from pathlib import Path
from typing import Any

import psutil
import pytest
from cases import in_full
from runs import TrainerLaunch

from outlast.audit import audit

STEPS, BATCH = 32, 4


def launch(directory: Path, name: str = "run", has_bucket: bool = True, ranks: int = 1, **more: Any) -> TrainerLaunch:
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
    return TrainerLaunch(directory / name, 2, ranks=ranks, **settings | more)


def finish(run: TrainerLaunch) -> str:
    """Wait for the run to end, assert that it violated no guarantee, and return its final digest."""
    run.release()
    assert "Traceback" not in (output := run.end_in_order()), output
    report = audit(run.events())
    assert report.broken == () and report.finished
    return run.events("digest")[-1]["sha256"]


def kill_and_restart(run: TrainerLaunch) -> None:
    """Kill g1 of a held run after the second round, and wait until it trains again."""
    run.wait_ready(0, 1)
    run.wait_step(8)
    killed = run.kill(1)
    run.wait_step(16)
    run.wait_back(1, killed)


@pytest.mark.parametrize(
    ("ranks", "more"),
    [
        (1, {}),
        *in_full(
            (1, {"fault_tolerance__semi_sync_method": "sparseloco"}),
            (
                2,
                {
                    "fault_tolerance__fragment_sync_delay": 1,
                    "model__n_layers": 2,
                    "fault_tolerance__num_fragments": 2,
                    "fault_tolerance__fragment_update_alpha": 0.5,
                },
            ),
        ),
    ],
)
def test_a_killed_group_catches_up_from_the_log_and_no_group_listens(tmp_path: Path, ranks: int, more: Any) -> None:
    run = launch(tmp_path, ranks=ranks, held=True, **more)
    kill_and_restart(run)
    listening = [c for c in psutil.Process(run.pid_of(0)).net_connections() if c.status == psutil.CONN_LISTEN]
    assert ranks > 1 or [c.laddr.ip for c in listening] == ["127.0.0.1"], "only the rendezvous of its own ranks"
    finish(run)
    heals = [e for e in run.events("heal") if e["group"] == 1]
    assert heals and not any(e["copied"] for e in heals) and heals[0]["replayed"] >= 2
    assert not run.events("snapshot")
    steps = {int(path.name[:8]) for path in (tmp_path / "bucket/rounds").glob("0*")}
    assert max(steps) - min(steps) <= 2, "only the last rounds remain"
