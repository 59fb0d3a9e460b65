"""Rollbacks: a corrupt state is never checkpointed, and `checkpoint.load_step` resumes from an earlier step."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from paths import SUPPORT
from runs import Launch, reference
from simgpu.device import DEVICE
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained

from outlast.audit import audit
from outlast.errors import UserError
from outlast.events import last_commit, read_events, rollback_log
from outlast.replication.protocol.member_info import MemberInfo, ProtocolRules
from outlast.replication.protocol.quorum import Attempt, Decision, Finish, Leave, RollBack, Verify, decide
from outlast.state.checkpoint import state_dict
from outlast.state.storage import checkpoint_files
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.trainer.config import Config
from outlast.trainer.worker import run_rank
from tests.unit.replication.protocol.test_protocol import NAMES, make_member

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
    assert sorted(checkpoint_files.superseded(steps, steps, 50, keep=2, trusted=27)) == [10, 30]


# --- A flipped bit ---------------------------------------------------------------------------------


def launch_with_flip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, groups: int, **others: Any) -> Launch:
    monkeypatch.setenv("PYTHONPATH", str(SUPPORT), prepend=os.pathsep)
    (tmp_path / "run.flip").write_text(fault)
    defaults = {"job__trainer": "flips:Flips", "checkpoint__interval": 10, "checkpoint__store": tmp_path / "store"}
    defaults |= {"fault_tolerance__min_replica_size": groups, "fault_tolerance__recheck": 0}
    return Launch(tmp_path / "run", groups, **UNTIED, **defaults | others)


def digest_of(saved: state_dict.SavedCheckpoint) -> str:
    """Return the digest that training gives this state, which depends on the type of device."""
    return state_dict.digest({name: t.to(DEVICE) for name, t in saved.tensors().items()})


def assert_clean(run: Launch, *rolled_back_to: int) -> None:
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
        pytest.param(2, f"0 24 {UNUSED}", 20, id="in the leader", marks=pytest.mark.full),
        pytest.param(3, f"2 44 {USED}", 40, id="in a follower, whose gradients reach everyone, near the end"),
        pytest.param(2, f"0 4 {UNUSED}", 0, id="before the first checkpoint", marks=pytest.mark.full),
    ],
)
def test_a_flipped_bit_is_rolled_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, groups: int, fault: str, rolled_back_to: int
):
    assert_clean(launch_with_flip(tmp_path, monkeypatch, fault, groups), rolled_back_to)
    assert [u.step for u in CheckpointStore(str(tmp_path / "store")).rollbacks()] == [rolled_back_to]


@pytest.mark.full
@pytest.mark.parametrize("stopped", ["g*", "g0", "g1"])
def test_a_flipped_bit_is_not_checkpointed_at_a_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stopped: str):
    run = launch_with_flip(tmp_path, monkeypatch, f"0 24 {UNUSED} {stopped}", 2, training__min_unit_ms=30)
    assert_clean(run, 20)
    assert max(e["step"] for e in run.events("commit") if e["t"] < run.events("undo")[0]["t"]) < 30


@pytest.mark.full
def test_a_machine_that_keeps_diverging_does_not_stall_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    run = launch_with_flip(
        tmp_path, monkeypatch, f"1 24 {USED} always", 3, fault_tolerance__min_replica_size=2, training__min_unit_ms=30
    )
    assert_clean(run, 20, 0)  # the second time, all of its work is recomputed
    assert "diverged from its peers twice" in run.output()


@pytest.mark.full
def test_a_rollback_reaches_the_store(tmp_path: Path):
    """A new host must not resume from a step that a faulty host contributed to, even if the run directory is lost."""
    rules = {"store": str(tmp_path / "store")}
    first = trained(tiny_config(tmp_path / "first", checkpoint=rules))
    first.keeper.record_rollback(rollback_log.Rollback("faulty host", 3, 1.0))
    assert checkpoint_files.checkpoint_steps(tmp_path / "first") == CheckpointStore(rules["store"]).valid_steps() == [2]
    second = tiny_config(tmp_path / "second", checkpoint=rules)
    trained(second)
    assert [e["step"] for e in events_of(second, "start")] == [2]
    assert CheckpointStore(rules["store"]).valid_steps() == [6, 4, 2], "a plain run's later checkpoints are valid again"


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


def weights_of(run_dir: Path) -> str:
    saved = state_dict.newest(run_dir)
    assert saved and saved.step == 6
    return digest_of(saved)


@pytest.fixture(scope="module")
def branched(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The final digest of a run that stopped at step 2 and continued at a lower learning rate."""
    run_dir = tmp_path_factory.mktemp("branched")
    stop_at(tiny_config(run_dir), 2)
    trained(from_step(run_dir, -1))
    return weights_of(run_dir)


@pytest.mark.full
def test_load_step_retrains_the_end_of_a_finished_run_and_keeps_the_old_checkpoints(tmp_path: Path, branched: str):
    trained(tiny_config(tmp_path))
    before = weights_of(tmp_path)
    stop_at(from_step(tmp_path, 2), 3)
    assert checkpoint_files.checkpoint_steps(tmp_path) == [3, 2] and not checkpoint_files.done_marker(tmp_path)
    (archive,) = (tmp_path / "rolled-back").iterdir()
    assert weights_of(archive) == before
    config = from_step(tmp_path, 2)
    trained(config)
    assert events_of(config, "start")[-1]["step"] == 3, "repeating the command keeps its progress"
    assert weights_of(tmp_path) == branched != before
    trained(from_step(tmp_path, 2, lr=3e-3))
    assert weights_of(tmp_path) == before, "with other settings it takes effect again"
    trained(config)
    assert weights_of(tmp_path) == branched


@pytest.mark.full
def test_load_step_on_a_new_machine_rolls_back_the_store(tmp_path: Path, branched: str):
    store = str(tmp_path / "store")
    trained(tiny_config(tmp_path / "first", checkpoint={"store": store}))
    stop_at(from_step(tmp_path / "second", 2, store=store), 3)
    assert CheckpointStore(store).steps().keys() == {2, 3}
    (archive,) = (tmp_path / "store/rolled-back").iterdir()
    assert CheckpointStore(str(archive)).valid_steps() == [6, 4]
    third = from_step(tmp_path / "third", 2, store=store)
    trained(third)
    assert events_of(third, "start")[0]["step"] == 3 and weights_of(tmp_path / "third") == branched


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


@pytest.mark.full
def test_groups_apply_load_step_once_through_kills(tmp_path: Path):
    run_dir = tmp_path / "run"
    Launch(run_dir, 1, checkpoint__interval=10, checkpoint__keep_latest_k=0).same_bits()
    changed: dict[str, Any] = {"optimizer__lr": 1e-4, "checkpoint__allow_change": "optimizer.lr"}
    rules: dict[str, Any] = {"checkpoint__interval": 10, "checkpoint__load_step": 20, "training__min_unit_ms": 10}
    run = Launch(run_dir, 2, chaos="kill all at step 36", **changed, **rules)
    run.end_in_order()
    report = audit(read_events(run_dir))
    assert report.finished and report.broken == () and report.final_digest != reference().final_digest
    assert len(run.events("died")) > 2 and len({u.machine for u in rollback_log.read_all(run_dir)}) == 1
    assert [e["step"] for e in run.events("start")][1:] in ([20, 20, 30, 30], [20, 20, 40, 40])
    assert last_commit(run_dir) == 50


# --- Checkpoints, not the done marker, decide whether a run is finished ----------------------------


@pytest.mark.full
@pytest.mark.parametrize("damage", ["truncated", "flipped", "deleted"])
def test_a_run_whose_last_checkpoint_is_lost_is_not_finished(tmp_path: Path, damage: str):
    config = tiny_config(tmp_path)
    trained(config)
    assert checkpoint_files.confirmed_end(tmp_path, config.checkpoint)
    (tensors,) = checkpoint_files.checkpoint_path(tmp_path, 6).glob("*.safetensors")
    data = tensors.read_bytes()
    if damage == "deleted":
        shutil.rmtree(tensors.parent)
    else:
        tensors.write_bytes(data[:-1] + (b"" if damage == "truncated" else bytes([data[-1] ^ 1])))
    assert checkpoint_files.confirmed_end(tmp_path, config.checkpoint) is None
    if not (pid := os.fork()):  # `run_rank` installs signal handlers
        os._exit(run_rank(config, "again"))
    assert os.waitpid(pid, 0)[1] == 0
    assert weights_of(tmp_path) == digests_of(config)[6]
    assert checkpoint_files.confirmed_end(tmp_path, config.checkpoint)
