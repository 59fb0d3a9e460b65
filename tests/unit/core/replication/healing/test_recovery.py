"""Recovery effects performed for real: transfers of states and missed updates, without a lighthouse."""

import math
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_release
from listeners import address_of, open_network
from lone_group import LoneGroup
from tiny_runs import digests_of, tiny_config
from torch import Tensor

from outlast.core.checkpoint import host_buffer, manager
from outlast.core.checkpoint.state_dict import SavedCheckpoint, digest
from outlast.core.checkpoint.writer import WriterThread
from outlast.core.engine.step_plan import StepPlan
from outlast.core.events import EventLog
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.decisions import Heal, Leave, Replay
from outlast.core.replication.protocol.effects import Compute
from outlast.core.replication.protocol.member_info import ProtocolRules
from outlast.core.replication.protocol.quorum import next_lineage
from outlast.core.replication.protocol.replica import Replica, ReplicaExit
from outlast.core.replication.protocol.state_machine import ROOT_LINEAGE, Action, AwaitQuorum, StepStateMachine
from outlast.core.replication.transfer import snapshot_cache
from outlast.core.replication.transfer.client import FetchedPayload
from outlast.core.replication.transfer.server import PayloadServer
from outlast.trainer import Trainer


class SoloCoordinator(LoneGroup):
    """A coordinator that is alone in every quorum. The test sets `behind` to the groups that need its state."""

    behind: tuple[str, ...] = ()

    def perform(self, effect: effects.Effect) -> Any:
        if isinstance(effect, effects.ServeState):
            behind, self.behind = self.behind, ()
            effect = effects.ServeState(effect.active, behind)
        return super().perform(effect)


class SkippingTrainer(Trainer):
    """Skips its fourth update, which has no gradient but must still be replayed."""

    def loss(self, batch: Tensor) -> tuple[Tensor, int]:
        loss, tokens = super().loss(batch)
        return loss * (math.inf if self.step == 3 else 1), tokens

    coordinator: SoloCoordinator
    plans: Iterator[StepPlan]

    def train_to(self, step: int) -> None:
        while self.step < step:
            self.run_step(next(self.plans))

    def run_step(self, step: StepPlan) -> None:
        self._outlast_engine.plan = step
        self.train_step()


def started_trainer(run_dir: Path, **overrides: Any) -> SkippingTrainer:
    torch.set_num_threads(1)
    config = tiny_config(run_dir, **{"checkpoint": {"enable": False}, **overrides})
    trainer = SkippingTrainer(config, EventLog(config.job.run_dir, "g0.x", group=0, life="x", rank=0))
    trainer.coordinator = trainer._outlast_engine.coordinator = SoloCoordinator(trainer._outlast_engine)
    trainer.begin()
    trainer.plans = iter(trainer.coordinator)
    return trainer


def donor(source: SkippingTrainer) -> dict[str, str]:
    return {source.coordinator.name: address_of(source.coordinator.server.network)}


def test_the_snapshot_cache_is_bounded_and_released(tmp_path: Path) -> None:
    """It holds two snapshots at most, and one snapshot's worth of updates, until the lagging groups are back."""
    source = started_trainer(tmp_path, training={"steps": 12})
    coordinator, max_updates = source.coordinator, 0
    source.train_to(2)  # post-commit work runs when the trainer asks for its next step
    assert not coordinator.server.payloads and coordinator.recovery._cache.cached_from is None
    for step in range(2, 11):
        coordinator.behind = (f"g{step}:b",) if step < 5 else ()
        source.train_to(step + 1)
        states, updates = (
            [len(payload.body) for name, payload in coordinator.server.payloads.items() if name.startswith(kind)]
            for kind in ("state", "update")
        )
        assert len(states) == min(step - 1, 2) and sum(updates[:-1]) <= states[0]
        max_updates = max(max_updates, len(updates))
    assert 1 < max_updates < 9, "the oldest updates were evicted"
    coordinator.recovery._cache.prune(["g0:a", "g2:later", "g3:b"])
    assert coordinator.server.payloads, "one is still behind"
    coordinator.recovery._cache.prune(["g0:a", "g3:b", "g4:b", "g2:b"], replaying=["g5:a"])
    assert coordinator.server.payloads, "a newcomer was promised these updates in the same quorum"
    coordinator.recovery._cache.prune(["g0:a", "g3:b", "g4:b", "g2:b", "g5:a"])
    assert not coordinator.server.payloads and coordinator.recovery._cache.cached_from is None


def test_a_snapshot_is_dropped_once_its_groups_have_moved_on(tmp_path: Path) -> None:
    source = started_trainer(tmp_path)
    coordinator = source.coordinator

    def snapshot_steps() -> list[int]:
        return [int(name.split("/")[1]) for name in coordinator.server.payloads if name.startswith("state")]

    for step, behind, expected in ((1, ("g1:a", "g2:a"), [0]), (2, ("g1:b",), [0, 1]), (3, ("g2:a",), [1, 2])):
        coordinator.behind = behind
        source.train_to(step)
        assert snapshot_steps() == expected
    coordinator.recovery._cache.prune(["g0:a"], replaying=["g1:b"])
    assert snapshot_steps() == [2] and coordinator.recovery.first_kept_step == 1


def test_a_scripts_last_update_reuses_its_memory_unless_a_peer_needs_it() -> None:
    server, cpu = PayloadServer(open_network(), 30.0), torch.device("cpu")
    cache = snapshot_cache.SnapshotCache(server, host_buffer.HostBuffer(cpu), 60.0, host_buffer.HostBuffer(cpu))

    def gradients() -> list[Tensor]:
        return [torch.frombuffer(payload.body, dtype=torch.float32) for payload in server.payloads.values()]

    def commit(step: int) -> int:
        cache.stage({"gradient": torch.full((4,), float(step))})
        cache.add_update(step - 1, "lineage", {})
        assert cache.cached_from == step and [g[0] for g in gradients()] == [step]
        return gradients()[0].data_ptr()

    assert commit(1) == commit(2) == commit(3)
    (being_sent,) = gradients()
    commit(4)
    assert being_sent.tolist() == [3.0] * 4
    cache.prune(["g0:a"], replaying=["g1:a"])
    cache.stage({"gradient": torch.zeros(4)})
    assert [g[0] for g in gradients()] == [4], "it stays available until the next update has been applied"
    server.network.close()


@pytest.mark.parametrize(
    ("state_mb", "update_mb", "slow_link", "expected"),
    [(600, 200, False, 2), (300, 200, False, 2), (600, 4, False, 100), (6, 2, False, 4), (600, 200, True, 4)],
)
def test_number_of_kept_updates(state_mb: int, update_mb: int, slow_link: bool, expected: int) -> None:
    assert snapshot_cache.max_update_bytes(state_mb << 20, update_mb << 20, slow_link) // (update_mb << 20) == expected


class TestSharedHostBuffer:
    """Checkpoints and heals take turns with one buffer, corrupt nothing, and don't wait for each other for ever."""

    @pytest.fixture(autouse=True)
    def treat_the_state_as_large(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(host_buffer, "SMALL_BYTES", 0)
        self.temporary, allocate = list[int](), host_buffer.allocate_buffer
        monkeypatch.setattr(host_buffer, "allocate_buffer", lambda size: self.temporary.append(size) or allocate(size))

    def start(self, directory: Path) -> SkippingTrainer:
        checkpoint = {"interval": 3, "async_mode": "async"}
        source = started_trainer(directory / "donor", checkpoint=checkpoint, training={"steps": 12})
        self.checkpoints = source._outlast_engine.checkpoints
        return source

    def saved_step(self, source: SkippingTrainer) -> int:
        """Finish the running checkpoint write, check its contents, and return its step."""
        write = self.checkpoints.writer.running
        assert write
        write.join()
        saved = SavedCheckpoint.read(source.run_dir, write.step)
        assert digest(saved.tensors()) == digests_of(source.config)[write.step]
        return write.step

    def assert_heals(self, source: SkippingTrainer, step: int) -> None:
        recipient = started_trainer(source.run_dir.parent / "joiner")
        lineage = source._outlast_engine.metadata()["window"][str(step)]
        result = recipient.coordinator.recovery.heal(effects.FetchState(donor(source), step, lineage))
        assert isinstance(result, effects.FetchResult), result
        assert recipient._outlast_engine.digest() == digests_of(source.config)[step]
        buffer = recipient._outlast_engine.checkpoints.writer.buffer
        buffer.wait_until_free(30.0)
        assert buffer._loan() is None, "the joiner downloads into its own buffer, and frees it"

    @pytest.mark.parametrize("end", ["the joiner is back", *in_release("the joiner is silent", "time is up")])
    def test_a_checkpoint_waits_for_a_heal(self, tmp_path: Path, end: str, monkeypatch: pytest.MonkeyPatch) -> None:
        source = self.start(tmp_path)
        source.train_to(2)
        source.coordinator.behind = ("g1:b",)
        source.train_to(4)
        assert self.checkpoints.writer.running is None and not self.checkpoints.is_due(4)
        if end == "the joiner is back":
            self.assert_heals(source, 2)
            source.coordinator.recovery._cache.prune(["g0:a"], replaying=["g1:b"])
        elif end == "the joiner is silent":
            source.coordinator.server.last_request_at -= source.coordinator.timeouts.exchange + 1
        else:
            monkeypatch.setattr(manager, "MAX_POSTPONED_S", 0.0)
        source.train_to(5)
        assert self.saved_step(source) == 5
        assert len(self.temporary) == (end == "time is up")
        if end == "time is up":
            self.assert_heals(source, 2)

    @pytest.mark.parametrize("disk", ["recovers", "hangs"])
    def test_a_heal_waits_for_a_checkpoint(self, tmp_path: Path, disk: str, monkeypatch: pytest.MonkeyPatch) -> None:
        source, may_write, run = self.start(tmp_path), threading.Event(), WriterThread.run
        monkeypatch.setattr(WriterThread, "run", lambda write: may_write.wait(60.0) and run(write))
        monkeypatch.setattr(snapshot_cache, "CHECKPOINT_WAIT_S", 60.0 if disk == "recovers" else 0.01)
        source.train_to(5)
        if disk == "recovers":
            wait = self.checkpoints.writer.buffer.wait_until_free
            monkeypatch.setattr(self.checkpoints.writer.buffer, "wait_until_free", lambda s: may_write.set() or wait(s))
        source.coordinator.behind = ("g1:b",)
        source.train_to(6)
        may_write.set()
        self.assert_heals(source, 5)
        for thread in threading.enumerate():
            if isinstance(thread, WriterThread):
                thread.join()
        assert digest(SavedCheckpoint.read(source.run_dir, 3).tensors()) == digests_of(source.config)[3]
        assert len(self.temporary) == (disk == "hangs")


def test_all_ranks_use_the_heal_duration_of_rank_0(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise some ranks would compute the group's share while others request a new quorum."""
    coordinator = started_trainer(tmp_path).coordinator
    monkeypatch.setattr(coordinator.ranks, "first", lambda value: 77.0)
    assert coordinator.recovery._result(FetchedPayload({"window": {}}, {}, 0, {}), time.perf_counter()).took_s == 77.0


class ScriptedDriver:
    """Drives a replica, answering each effect by its class name and recording all effects."""

    def __init__(self, replica: Replica, **answers: Any) -> None:
        self.replica, self.answers, self.effect = replica, answers, list[effects.Effect]()

    def heal(self, action: Heal) -> Action:
        """Run a heal, and return the protocol's next action."""
        self.replica.protocol.heal = action
        generator, answer = self.replica.heal(action), None
        while True:
            try:
                self.effect.append(effect := generator.send(answer))
            except StopIteration as e:
                return e.value
            answer = self.answers.get(type(effect).__name__)


def behind(step: int = 0) -> Replica:
    """Return a replica at the given step, whose peers are ahead of it."""
    return Replica(StepStateMachine(ProtocolRules("g1:b", 4, 9, 1, 1, True, {}), step), 1.0)


def missed(kind: type[Heal], step: int) -> Heal:
    return kind({"g0:a": ""}, step, "lineage", away=False, reason="", microbatches=frozenset({1}), worthwhile_s=10.0)


def test_a_missed_update_is_applied_only_to_the_state_it_belongs_to() -> None:
    fetched = effects.FetchResult({0: ROOT_LINEAGE, 1: next_lineage(ROOT_LINEAGE, "bits")}, gradient_hash="other bits")
    driver = ScriptedDriver(behind(), FetchUpdate=fetched, ScanCheckpoints=effects.CheckpointScan(0, False))
    assert isinstance(driver.heal(missed(Replay, 1)), AwaitQuorum)
    assert not any(isinstance(effect, effects.ApplyUpdate) for effect in driver.effect)
    event = next(effect for effect in driver.effect if isinstance(effect, effects.Emit))
    assert "doesn't continue this group's history" in str(event.fields["cause"])


def test_a_failed_heal_restarts_from_a_newer_checkpoint() -> None:
    """The only donor has checkpointed its state and left."""
    failed = effects.Failed("no donor has it")
    assert isinstance(
        ScriptedDriver(behind(), FetchState=failed, ScanCheckpoints=effects.CheckpointScan(0, False)).heal(
            missed(Heal, 1)
        ),
        AwaitQuorum,
    )
    newer = effects.CheckpointScan(1, False)
    driver = ScriptedDriver(behind(), FetchState=failed, ScanCheckpoints=newer, PollStatus=effects.Status(0.0))
    action = driver.heal(missed(Heal, 1))
    assert isinstance(action, Leave) and action.retryable


def test_a_group_exits_after_a_failed_heal_if_its_donor_has_finished_the_run() -> None:
    driver = ScriptedDriver(
        behind(),
        FetchState=effects.Failed("no donor has it"),
        ScanCheckpoints=effects.CheckpointScan(9, False),
        PollStatus=effects.Status(0.0, done=True),
    )
    with pytest.raises(ReplicaExit):
        driver.heal(missed(Heal, 9))


@pytest.mark.parametrize(("took_s", "expected"), [(1.0, Compute), (100.0, AwaitQuorum)])
def test_a_group_computes_its_share_only_if_it_heals_in_time(took_s: float, expected: type[Action]) -> None:
    """After a slow heal, the peers have already finished the step without it."""
    fetched = effects.FetchResult({1: "lineage"}, took_s=took_s)
    assert isinstance(ScriptedDriver(behind(), FetchState=fetched).heal(missed(Heal, 1)), expected)
