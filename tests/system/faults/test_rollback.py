"""Rollbacks: a corrupt state is never checkpointed, and `checkpoint.load_step` resumes from an earlier step."""

from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from runs import TrainerLaunch, reference
from simgpu.device import DEVICE
from tiny_runs import tiny_config, tiny_trainer, trained

from outlast.audit import audit
from outlast.core.checkpoint import retention, state_dict
from outlast.core.events import rollback_log
from outlast.core.replication.protocol.decisions import Attempt, Decision, Finish, Leave, RollBack, Verify
from outlast.core.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.core.replication.protocol.quorum import decide
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.errors import UserError
from outlast.trainer.config import Config
from tests.unit.core.replication.protocol.test_protocol import NAMES, make_member

UNTIED: dict[str, Any] = {"model__tie_embeddings": "no"}
UNUSED, USED = "tok_embeddings.weight", "output.weight"
"""Parameters for `flips.py`. No gradient depends on the flipped bit in the first; all depend on that in the second."""


# --- The decision ----------------------------------------------------------------------------------


def decide_all(*members: MemberInfo, checkpoints: bool = True) -> list[Decision]:
    return [decide(m, members, ProtocolRules(m.name, 8, 6, 1, 1, True, {}, checkpoints=checkpoints)) for m in members]


def hashed(*hashes: str, **fields: Any) -> list[MemberInfo]:
    """Return members at step 4 with these state hashes, last verified at step 2."""
    named = zip(NAMES, hashes, strict=False)
    return [make_member(name, 4, state_hash=h, verified=2, machine=f"host {name}", **fields) for name, h in named]


def test_a_checkpoint_needs_the_hashes_of_all_active_groups():
    for run in decide_all(*hashed("a", "a", "a")):
        assert isinstance(run, Attempt) and run.checkpoint and not run.exchange
    for run in decide_all(*hashed("a", "a", "")):
        assert isinstance(run, Attempt) and not run.checkpoint and run.hash_next and run.exchange


@pytest.mark.parametrize("hashes", ["ab", "baa", "aab", "abc"])
def test_all_groups_roll_back_when_one_diverges(hashes: str):
    first, *others = decide_all(*hashed(*hashes))
    assert isinstance(first, RollBack) and first.step == 2 and all(other == first for other in others)
    assert not any(map(rollback_log.is_host_key, first.keys.values())), "one flipped bit quarantines no machine"


def test_without_checkpoints_only_the_diverged_group_leaves():
    assert [type(d) for d in decide_all(*hashed(*"baa"), checkpoints=False)] == [Leave, Attempt, Attempt]


def test_a_machine_that_diverges_twice_is_quarantined():
    first = decide_all(*hashed(*"baa"))[0]
    assert isinstance(first, RollBack)
    bad, *others = decide_all(*hashed(*"baa", rollbacks=dict.fromkeys(first.keys.values(), 2)))
    assert isinstance(bad, Leave) and not bad.retryable
    assert others == [RollBack(2, {NAMES[0]: f"host {NAMES[0]}"}, suspects={f"host {NAMES[0]}": None})] * 2


def test_a_group_that_missed_a_rollback_rolls_back_too():
    key = rollback_log.rollback_key("a cause", 0)
    paused, others = decide_all(make_member(NAMES[0], 5), make_member(NAMES[1], 3, rollbacks={key: 2}))
    assert paused == RollBack(2, {key: key})
    assert isinstance(others, Attempt) and others.active == (NAMES[1],)


def test_a_stopping_group_is_verified_and_gets_no_work():
    stopping = make_member(NAMES[0], 4, state_hash="a", stopping=True)
    assert decide_all(stopping, make_member(NAMES[1], 4)) == [Verify(hashes=False), Verify(hashes=True)]
    stops, stays = decide_all(stopping, make_member(NAMES[1], 4, state_hash="a"))
    assert isinstance(stops, Finish) and isinstance(stays, Attempt) and stays.active == (NAMES[1],)
    assert all(isinstance(d, RollBack) for d in decide_all(*hashed("a", "b", stopping=True)))


def test_the_checkpoint_that_a_recheck_could_roll_back_to_is_kept():
    steps = [10, 20, 30, 40, 50]
    assert sorted(retention.superseded(steps, steps, 50, keep=2, trusted=27)) == [10, 30]


# --- A flipped bit ---------------------------------------------------------------------------------


def launch_with_flip(tmp_path: Path, fault: str, groups: int, **others: Any) -> TrainerLaunch:
    (tmp_path / "run.flip").write_text(fault)
    defaults = {"job__trainer": "flips:Flips", "checkpoint__interval": 10, "checkpoint__store": tmp_path / "store"}
    defaults |= {"fault_tolerance__min_replica_size": groups, "fault_tolerance__recheck": 0}
    return TrainerLaunch(tmp_path / "run", groups, **UNTIED, **defaults | others)


def digest_of(saved: state_dict.SavedCheckpoint) -> str:
    """Return the digest that training gives this state, which depends on the type of device."""
    return state_dict.digest({name: t.to(DEVICE) for name, t in saved.tensors().items()})


def assert_clean(run: TrainerLaunch, *rolled_back_to: int) -> None:
    run.end_in_order()
    report = audit(run.events())
    assert {e["step"] for e in run.events("undo")} == {*rolled_back_to}
    assert report.finished and report.broken == ()
    clean = reference(**UNTIED).digests
    assert report.final_digest == clean[50]
    for step in checkpoint_files.checkpoint_steps(run.run_dir):
        assert digest_of(state_dict.SavedCheckpoint.read(run.run_dir, step)) == clean[step]


@pytest.mark.parametrize(
    ("groups", "fault", "rolled_back_to"),
    [
        *in_full(pytest.param(2, f"0 24 {UNUSED}", 20, id="in the leader")),
        pytest.param(3, f"2 44 {USED}", 40, id="in a follower, whose gradients reach everyone, near the end"),
        *in_full(pytest.param(2, f"0 4 {UNUSED}", 0, id="before the first checkpoint")),
    ],
)
def test_a_flipped_bit_is_rolled_back(tmp_path: Path, groups: int, fault: str, rolled_back_to: int):
    assert_clean(launch_with_flip(tmp_path, fault, groups), rolled_back_to)
    assert [u.step for u in CheckpointStore(str(tmp_path / "store")).rollbacks()] == [rolled_back_to]


# --- checkpoint.load_step --------------------------------------------------------------------------


def from_step(run_dir: Path, step: int, lr: float = 1e-4, **rules: Any) -> Config:
    changed = {"load_step": step, "allow_change": ("optimizer.lr",), **rules}
    return tiny_config(run_dir, optimizer={"lr": lr}, checkpoint=changed)


def stop_at(config: Config, step: int) -> None:
    trainer = tiny_trainer(config)
    trainer.begin()
    while trainer.step < step:
        trainer.train_step()
    trainer.finish()


def test_load_step_changes_nothing_unless_its_checkpoint_can_be_resumed(tmp_path: Path):
    trained(tiny_config(tmp_path))
    with pytest.raises(UserError, match=r"load_step = 3, but .* no intact checkpoint .* \(2, 4, 6\)"):
        trained(from_step(tmp_path, 3))
    with pytest.raises(UserError, match=r"trained with optimizer\.lr"):
        trained(from_step(tmp_path, 2, allow_change=()))
    with pytest.raises(UserError, match="expected a step from 1, or -1"):
        from_step(tmp_path, 0)
    assert (
        checkpoint_files.checkpoint_steps(tmp_path) == [6, 4, 2]
        and checkpoint_files.done_marker(tmp_path)
        and not rollback_log.read_all(tmp_path)
    )
