"""Algebraic identities of the semi-synchronous methods, checked with several groups in one process."""

from pathlib import Path

import pytest
import torch
from runs import TrainerLaunch, end_all
from scripted import Odd

from outlast.core.checkpoint import state_dict
from tests.unit.core.semisync.test_semisync import _one_thread as _one_thread


@pytest.mark.essential
def test_a_killed_group_recovers_the_full_state(tmp_path: Path) -> None:
    """The model is `Odd`, and the groups are separate processes."""
    (tmp_path / "run.dies").write_text("1 2 before")
    run = TrainerLaunch(
        tmp_path / "run",
        3,
        job__trainer="dies_at:OddDiesAt",
        training__steps=12,
        fault_tolerance__min_replica_size=3,  # the run can't finish before the killed group is back
        fault_tolerance__semi_sync_method="diloco",
        fault_tolerance__sync_steps=2,
    )
    try:
        assert "Traceback" not in run.end_in_order()
    finally:
        end_all()
    by_round: dict[int, set[str]] = {}
    for e in run.events("commit"):
        by_round.setdefault(e["round"], set()).add(f"{e['outer']} {e['work']} {e['weights']}")
    assert all(len(values) == 1 for values in by_round.values())
    assert 1 in {e["group"] for e in run.events("heal")}
    digests: dict[int, set[str]] = {}
    for e in run.events("digest"):
        digests.setdefault(e["step"], set()).add(e["sha256"])
    assert 12 in digests and all(len(values) == 1 for values in digests.values())
    saved = state_dict.newest(run.run_dir)
    assert saved and saved.step == 12
    with torch.random.fork_rng():
        torch.manual_seed(0)
        start = Odd().state_dict()
    tensors = saved.tensors(model_only=True)
    assert all(torch.equal(tensors[f"model.{name}"], start[name]) for name in ("frozen.weight", "frozen.bias"))
