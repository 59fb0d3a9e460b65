"""The coordinator of a group with peers: the engine's interface to replication.

It joins the run (`connection.py`), and then leaves the steps to a driver (`synchronous_driver.py` or
`round_driver.py`). Every rank drives its own copy of the protocol with the same inputs: rank 0 requests quorums for
all, and the ranks agree on each outcome before the protocol sees it.
"""

# pyright: reportIncompatibleVariableOverride=false

import json
import math
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any

import xxhash

from outlast.config import lighthouse_address
from outlast.config.timeouts import Timeouts
from outlast.core.checkpoint.state_dict import copy_state
from outlast.core.engine.engine import Engine
from outlast.core.engine.interfaces import FIRST_MICROBATCH, Coordinator, Workers
from outlast.core.engine.step_plan import StepPlan
from outlast.core.events import is_progress_lost, last_commit
from outlast.core.gradients import side_values
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.parallel import Ranks
from outlast.core.parallel.devices import check_nccl
from outlast.core.replication.connection import Connection, connect
from outlast.core.replication.handover import can_return_to_checkpoints
from outlast.core.replication.healing.recovery import Recovery
from outlast.core.replication.item_sharing import Key
from outlast.core.replication.join_declaration import with_shares
from outlast.core.replication.leader_results import LeaderResults
from outlast.core.replication.lighthouse.client import LighthouseError
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.lighthouse.messages import FINISHED, STOPPED_AS_ASKED
from outlast.core.replication.peer_links import open_bucket
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.decisions import Attempt, Finish
from outlast.core.replication.protocol.history import History
from outlast.core.replication.protocol_driver import ProtocolDriver
from outlast.core.replication.quorum_client import LighthouseConnection
from outlast.core.replication.round_driver import RoundDriver
from outlast.core.replication.synchronous_driver import SynchronousDriver
from outlast.utils.background import run_briefly

if TYPE_CHECKING:
    from outlast.core.replication.transport.bucket_store import BucketStore


MAX_VALUES = 50
"""How many plain values of the state a quorum request quotes, for error messages. It has short hashes of the others."""


class ReplicatedCoordinator(Coordinator):
    """A `Coordinator` that shares each training step with other replica groups, and recovers from their failures.

    Attributes:
        name: This incarnation's member name.
        driver: Runs the protocol, and holds the connection. It is None until the first step is requested.
    """

    def __init__(self, engine: Engine) -> None:
        ft = engine.config.fault_tolerance
        check_nccl(ft.process_group, engine.ranks.device)
        self.engine = engine
        self.ranks = engine.ranks
        self.timeouts = Timeouts.from_config(ft)
        self.name = f"g{ft.replica_id}:{engine.events.common['life']}"
        self.driver: ProtocolDriver | None = None
        self._bucket: BucketStore | None = None
        self._leader_results: LeaderResults | None = None
        self._history = History()
        """The history that was loaded last. Once the protocol runs, that has the current one."""

    @cached_property
    def heartbeat(self) -> Heartbeat:
        """This rank's heartbeat."""
        return Heartbeat.current

    @cached_property
    def lighthouse(self) -> LighthouseConnection:
        """The connection to the lighthouse."""
        return LighthouseConnection(lighthouse_address(self.engine.config.fault_tolerance), self.timeouts)

    @property
    def connection(self) -> Connection:
        """The result of `join`, which must have been called."""
        assert self.driver is not None
        return self.driver.connection

    # Joining and leaving ---------------------------------------------------------------------------

    def __enter__(self) -> "ReplicatedCoordinator":
        """Wait until the lighthouse is reachable, and the bucket if there is one."""
        self.ranks.have_first(self.lighthouse.wait_until_ready, lambda: self.engine.stop.requested, "a lighthouse")
        if self.engine.config.fault_tolerance.bucket:
            self._bucket = open_bucket(self.engine, self.name, self.timeouts)
        return self

    def __iter__(self) -> Iterator[StepPlan]:
        """Yield a plan for each step that this group trains, or replays to catch up with its peers."""
        engine = self.engine
        driver_type = SynchronousDriver if engine.sync.is_synchronous else RoundDriver
        self.driver = driver_type(engine, self.join(), self.perform)
        self._leader_results = self._serve_leader_results()
        self.warm_up()
        yield from self.driver
        is_finished = engine.step == engine.total_steps
        if is_finished and engine.config.checkpoint.enable and self.writes_checkpoints and not self.lacks_main_values():
            self.perform(effects.SaveCheckpoint())  # now, because the user's code after the loop may change the model
        if engine.has_next_step():
            engine.stop.requested = True  # the peers have finished without this group
        if not is_finished:
            self.heartbeat.stop(STOPPED_AS_ASKED)  # peers needn't wait for this group's checkpoint

    def __exit__(self, error: object, *_: object) -> None:
        if self.driver and not error and self.connection.replica.at_end:
            self.heartbeat.stop(FINISHED)
        Heartbeat.current.stop()  # also if the run was rejected before `__enter__`
        if self.driver is None:
            return
        self.connection.collectives.disconnect()
        self.engine.workload.accumulator.reduction.abort()
        if not error:
            self.connection.links.membership.close()
            timeout_s = min(self.timeouts.phase, self.engine.stop.deadline - time.monotonic())
            self.connection.recovery.close(timeout_s)
        if self._leader_results:
            self._leader_results.close()
        self.connection.links.close()

    def join(self) -> Connection:
        """Start this group's listeners, and set up the protocol."""
        return connect(
            self.engine, self.name, self.timeouts, self.heartbeat, self.lighthouse, self._bucket, self._history
        )

    def _serve_leader_results(self) -> LeaderResults | None:
        links = self.connection.links

        def may_compute(step: int) -> bool:
            return self._attempt is not None and self.engine.step < step

        if links.network is None:
            return None
        return LeaderResults(
            links.network, self.timeouts, may_compute, lambda: self.engine.step, links.membership.has_left, self.busy
        )

    def warm_up(self) -> None:
        """Start the heartbeats, and compute a first microbatch, which may be slow, before peers wait for this group."""
        step = max(self.engine.step, self.connection.protocol.rules.floor)
        # Only rank 0 waits until its report of absence has arrived. That of another rank could arrive after the first
        # quorum and make the step fail, so such a rank sends none unless it has something to compute.
        is_idle_rank = self.ranks.rank > 0 and not self.engine.workload.warms_up
        if step >= self.engine.total_steps or is_idle_rank:
            self.heartbeat.expect(self.timeouts.phase, math.inf)  # an earlier training's deadline may have passed
            self.heartbeat.start(self.name)
            return
        reason = "the first microbatch is slow here (data, compilation); other groups continue without this group"
        notice = threading.Timer(self.timeouts.join, self.connection.quorums.log_waiting, [reason])
        notice.start()
        try:
            with self.heartbeat.away(FIRST_MICROBATCH):
                with self.heartbeat.microbatch(self.timeouts.first_microbatch):
                    self.heartbeat.start(self.name)
                    self.engine.workload.warm_up(step + 1)
        finally:
            notice.cancel()

    def perform(self, effect: effects.Effect) -> Any:
        """Perform a request of the protocol that doesn't need the training loop, and return its result."""
        assert self.driver is not None
        return self.driver.handler.perform(effect)

    # This group's role -----------------------------------------------------------------------------

    @property
    def _attempt(self) -> Attempt | None:
        """The plan for the current attempt at a step, or None between attempts."""
        return self.connection.protocol.plan if self.driver else None

    @property
    def is_leader(self) -> bool:
        return self.driver is not None and self.connection.replica.is_leader

    @property
    def writes_checkpoints(self) -> bool:
        return self.driver is not None and self.connection.replica.writes_checkpoints

    @property
    def awaits_verification(self) -> bool:
        return self.driver is not None and self.driver.handler.awaits_verification

    @property
    def hash_s(self) -> float:
        # The state is hashed to announce a checkpoint, and again to verify it.
        return 2 * self.driver.handler.hasher.duration_s if self.driver else 0.0

    @property
    def leadership(self) -> tuple[str, tuple[str, ...]]:
        return (self._attempt.leader, self._attempt.active) if self._attempt else ("", ())

    @property
    def final_leader(self) -> int | None:
        action = self.connection.replica.action if self.driver else None
        if not (isinstance(action, Finish) and action.active):
            return None
        group, _, _incarnation = action.active[0].partition(":")
        return int(group.removeprefix("g"))

    @property
    def num_groups(self) -> int:
        return len(self._attempt.active) if self._attempt else 1

    @property
    def num_exchanging_ranks(self) -> int:
        return self._attempt.lanes if self._attempt else self.ranks.size

    @property
    def position(self) -> tuple[int, int]:
        """This group's index among those that committed the current step together, and their number.

        It is (0, 1) in a replayed step and in a local step of semi-synchronous training.
        """
        effect = self.driver.effect if isinstance(self.driver, SynchronousDriver) else None
        is_shared = isinstance(effect, effects.ApplyUpdate) and effect.key
        return self.connection.collectives.position if is_shared else (0, 1)

    # Who has the state -----------------------------------------------------------------------------

    def will_heal(self) -> bool:
        """Return whether a peer's state is certain to replace this group's initial weights.

        That is so if the run has committed several steps that it would never recompute from the start.
        """
        config = self.engine.config
        run_dir = self.engine.run_dir
        is_irreplaceable = is_progress_lost(run_dir, config.checkpoint.enable)
        return self.ranks.first(is_irreplaceable and last_commit(run_dir, "round") > 1)

    def has_live_peers(self) -> bool:
        try:
            return self.lighthouse.client.has_live_peers(self.name, self.timeouts.quorum_request)
        except LighthouseError:  # torchft's lighthouse lacks this call
            return False

    def lacks_main_values(self) -> bool:
        engine = self.engine
        if self.driver is None or self.connection.protocol.leads:
            return False
        protocol = self.connection.protocol
        # After the last step, the leader's launcher has until its exit to upload the files.
        lacks = engine.workload.main_process.lacks_values if self.connection.replica.at_end else bool(protocol.lacks)
        return self.ranks.first(lacks) and can_return_to_checkpoints(engine, protocol.leader)

    def relies_on_peers(self) -> bool:
        if not self._may_save_state():
            return True
        if self._is_indispensable():
            return False
        return self.ranks.rank == 0 and bool(run_briefly(self.has_live_peers, self.timeouts.heartbeat))

    def _may_save_state(self) -> bool:
        """Return whether this group is the leader, or has a state that is known to be the run's."""
        if self.is_leader:
            return True
        if self.driver is None or not self.engine.sync.is_synchronous:
            return False
        protocol = self.connection.protocol
        is_alone = protocol.plan is not None and len(protocol.plan.active) == 1  # so no peer could verify its update
        is_current = not protocol.needs_snapshot and protocol.links.left_out_at is None
        return is_current and (is_alone or not protocol.first_update)

    def is_serving_state(self) -> bool:
        recovery = self.connection.recovery if self.driver else None
        return isinstance(recovery, Recovery) and recovery.is_serving_state()

    def on_store_outage(self) -> None:
        if self.engine.launcher.is_in_pool:  # where this group may wait long, and only one host finishes in any case
            self.heartbeat.stop("its store is unavailable")

    # Updates and history ---------------------------------------------------------------------------

    def report_update(self, plan: StepPlan) -> None:
        assert self.driver is not None
        values = [*plan.describe_update().items()] if self.num_groups > 1 else []  # only peers compare them
        self.connection.replica.record_update_outcome(plan.update_hash, dict(values[:MAX_VALUES]))
        hashed = {name: xxhash.xxh32_hexdigest(text.encode())[:4] for name, text in values[MAX_VALUES:]}
        self.driver.handler.hasher.publish({**hashed, **plan.tensor_hashes})

    def copy_leader_state(self, values: str) -> bool:
        from outlast.core.replication.healing.leader_copy import receive_leader_state  # only mixed hardware needs it

        assert self.driver is not None
        plan = self.connection.plan
        if len(plan.active) == 1:
            return True
        tensors = self.engine.replicated_tensors()
        buffer = self.engine.checkpoints.writer.buffer
        leader = plan.active.index(plan.leader)
        own_hash = int(self.driver.handler.hasher.hash_state()[:15], 16)
        result = None
        if self.position[1] > 1:
            result = self.exchange(
                lambda peers: receive_leader_state(peers, leader, tensors, own_hash, values, buffer, self.ranks.device),
                max(map(len, plan.assignment.values())),
            )
        state_hash, received = result or (own_hash, {})
        if received:  # only now, so that a failure never leaves a mixture of two states
            copy_state(tensors, received, "the leader's state")
        has_state = result is not None or plan.leader == self.name
        self.connection.replica.record_copy(str(state_hash), has_failed=not has_state)
        return has_state

    def end_run(self) -> None:
        if self.driver:
            self.connection.protocol.end_at(self.engine.step)

    def metadata(self) -> dict[str, Any]:
        return (self.connection.protocol.history if self.driver else self._history).metadata()

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        self._history = History.from_metadata(metadata, self.engine.step)
        if self.driver is None:
            return
        protocol = self.connection.protocol
        protocol.load_history(self._history, self.engine.last_changed_step)
        if self.engine.sync.is_synchronous:
            protocol.rules = with_shares(protocol.rules, self.engine)

    # Other work with peers -------------------------------------------------------------------------

    @contextmanager
    def busy(self, reason: str = "", timeout_s: float | None = None) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(self.heartbeat.phase(self.timeouts.phase))
            if reason and not self._is_indispensable():
                stack.enter_context(self.heartbeat.away(reason, self.timeouts.join if timeout_s is None else timeout_s))
            yield

    def _is_indispensable(self) -> bool:
        """Return whether peers that went on without this group may have to return to a checkpoint. Rank 0 knows."""
        return self.is_leader and (self.ranks.rank > 0 or self.engine.workload.main_process.is_irreplaceable)

    @property
    def wait_for_spare_s(self) -> float:
        return min(self._attempt.step_us / 1e6, self.timeouts.join) if self._attempt else 0.0

    @property
    def wait_for_joiner_s(self) -> float:
        return min(self.connection.replica.awaited_heal_s, self.timeouts.join) if self.driver else 0.0

    def watching_microbatch(self) -> AbstractContextManager[Any]:
        return self.heartbeat.microbatch(math.inf)

    def workers(self, are_ranks: bool) -> Workers:
        peers = self.connection.protocol.peers
        sizes = {name: len(json.loads(address)["ranks"]) if are_ranks else 1 for name, address in peers.items()}
        members = [(name, rank) for name, size in sizes.items() for rank in range(size)]
        own = self.name, self.ranks.rank if are_ranks else 0
        position = members.index(own) if own in members else 0  # a group that replays a step isn't among them
        meter = self.connection.splitting.meter
        rate = meter.rate if meter.is_measured else self.connection.collectives.link_rate()
        return Workers(position, len(members), are_ranks, rate)

    def divide(
        self, name: str, count: int, results: dict[int, bytes], workers: Workers | None = None
    ) -> Generator[int | None]:
        ranks = Ranks() if workers and workers.are_ranks else self.ranks
        is_shared = bool(name) and self.engine.sync.is_synchronous
        if not is_shared:
            claimed = (item for item in range(count))
        elif ranks.rank == 0:
            claimed = self._claim_items(name, count, results, workers)
        else:
            claimed = (None for _ in ())  # these ranks follow rank 0
        with closing(claimed):
            while (item := ranks.first(next(claimed, count))) != count:
                with self.heartbeat.microbatch(math.inf):  # items vary too much for a limit from earlier ones
                    yield item
        if is_shared and ranks.size > 1:
            joined = side_values.join([results[item] for item in range(count)]) if ranks.rank == 0 else b""
            results.update(enumerate(side_values.split(ranks.all_bytes(joined)[0])))

    def _claim_items(
        self, name: str, count: int, results: dict[int, bytes], workers: Workers | None
    ) -> Generator[int | None]:
        """Return the items that this group takes from the queue that it shares with groups that have its weights."""
        assert isinstance(self.driver, SynchronousDriver)
        engine = self.engine
        connection = self.connection
        # Each rank hashes its own part of the gradient, but the ranks of an evaluation share one queue.
        gradient_hash = engine.plan.totals.hash if engine.plan and engine.plan.totals and not workers else ""
        key = Key(engine.step + 1, f"{name} {self.driver.step_lineage} {gradient_hash}", count, workers is not None)
        preferred = range(workers.position, count, workers.count) if workers else ()
        return connection.links.items.divide(key, connection.protocol.peers, results, preferred)

    def result_of_leader(self, name: str, own: bytes) -> bytes | None:
        if not (self._leader_results and isinstance(self.driver, SynchronousDriver)):
            return own
        step = self.engine.step + 1
        name = f"{name} {self.driver.step_lineage}"
        if self.is_leader and self.ranks.rank == 0:
            self._leader_results.offer(step, name, own)
            return own
        peers = self.connection.protocol.peers
        others = {peer: address for peer, address in peers.items() if peer != self.name or self.ranks.rank}
        return self._leader_results.fetch(step, name, self.leadership[0], others)

    def exchange[T](self, work: Callable[[Exchange], T], microbatches: int) -> T | None:
        return self.connection.collectives.exchange(work, microbatches)

    def submit[T](self, work: Callable[[Exchange], T]) -> Future[T] | None:
        plan = self._attempt
        return self.connection.collectives.submit(work, plan) if plan and plan.exchange else None
