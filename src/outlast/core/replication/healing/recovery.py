"""Healing: serving this group's state and recent updates to peers, and fetching theirs."""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from outlast.config.timeouts import Timeouts
from outlast.core.checkpoint.host_buffer import HostBuffer, allocate_buffer, shard_bytes
from outlast.core.engine.engine import Engine
from outlast.core.engine.step_plan import StepPlan
from outlast.core.gradients.interface import Totals
from outlast.core.parallel.full_tensors import gather
from outlast.core.replication.healing.state_loader import StateLoader, has_custom_update
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.transfer.client import FetchedPayload, TransferError, fetch
from outlast.core.replication.transfer.donor_connections import IdleConnections
from outlast.core.replication.transfer.server import PayloadServer
from outlast.core.replication.transfer.snapshot_cache import SnapshotCache, state_name, update_name

if TYPE_CHECKING:
    from outlast.core.semisync.fragment_sync import FragmentMean

USER_PROGRAM_COPY_S = 1.0
"""How long a custom loop waits while its state is copied for peers, as its next step may edit tensors in place."""


class Recovery(StateLoader):
    """Serves this group's training state to lagging peers, and fetches theirs when this group is behind.

    Each rank serves and fetches its own shards.

    Args:
        engine: The engine whose state is served or replaced.
        heartbeat: Its watchdog is told how long a transfer may take.
        timeouts: The job's timeouts.
        server: The server from which peers fetch.
        has_left: Returns whether the lighthouse has reported a member as absent.
    """

    def __init__(
        self,
        engine: Engine,
        heartbeat: Heartbeat,
        timeouts: Timeouts,
        server: PayloadServer,
        has_left: Callable[[str], bool] = lambda _: False,
    ) -> None:
        super().__init__(engine, heartbeat, timeouts)
        self._server = server
        self._has_left = has_left
        self._idle_connections = IdleConnections()
        # A user program that misses an update would otherwise need a full heal in the middle of its loop body.
        self._keeps_last_update = has_custom_update(engine)
        self._buffer = engine.checkpoints.writer.buffer
        self.state_bytes = 0
        """The size of this rank's state in synchronous training."""
        if engine.sync.is_synchronous:  # a round is long enough to hide the page faults of a first copy
            self._reserve_buffer()
        last_update = HostBuffer(self._ranks.device) if self._keeps_last_update else None
        self._cache = SnapshotCache(server, self._buffer, timeouts.phase, last_update, not engine.sync.is_synchronous)
        self._has_updated = self._keeps_update = False
        self._serves_unsharded = False
        """Whether the lagging groups have another number of ranks."""
        self._replayed_metadata: Mapping[str, Any] = {}

    def _reserve_buffer(self) -> None:
        self.state_bytes = shard_bytes(self._engine.tensors())
        self._buffer.reserve(self.state_bytes)

    @property
    def first_kept_step(self) -> int | None:
        """The first step whose update is cached for peers to replay, or None."""
        return self._cache.cached_from

    def is_serving_state(self) -> bool:
        """Return whether a peer still needs the copy of the state in this rank's host buffer."""
        return self._cache.is_serving_state(self._timeouts.exchange)

    def close(self, timeout_s: float) -> None:
        """Wait until the peers' downloads have ended or the time is up."""
        self._idle_connections.close()
        self._server.drain(timeout_s, self._timeouts.heartbeat)

    # As a donor ------------------------------------------------------------------------------------

    def serve(self, step: int, lineage: str, request: effects.ServeState) -> int | None:
        """Offer a copy of the training state to lagging peers, release old copies, and return `first_kept_step`."""
        engine = self._engine
        self._cache.prune(request.active, request.replaying)
        if request.behind:
            name = state_name(step, lineage, request.unsharded)
            emit = partial(engine.events.emit, "snapshot", step=engine.step, joiners=list(request.behind))
            tensors = {}
            metadata = {}
            gathers = request.unsharded and self._ranks.size > 1
            is_missing = not self._cache.has(name) and not (gathers and self._ranks.rank)
            with self._heartbeat.phase(self._timeouts.phase):
                if self._ranks.any(is_missing):
                    self._cache.announce(name)
                    tensors, metadata = engine.export_state()
                    if gathers:
                        tensors = gather(tensors, self._ranks)
                self._cache.offer(name, step, tensors, metadata, request.behind, emit, gathers)
            if self._keeps_last_update:
                self._cache.wait_for_copy(USER_PROGRAM_COPY_S)
        if request.behind or request.replaying:
            self._serves_unsharded = request.unsharded
        if not engine.sync.is_synchronous:
            self._sync.exchanger.records = self._cache.has_lagging_peers
        return self.first_kept_step

    def before_update(self, totals: Totals, has_peers: bool) -> None:
        """Prepare for a weight update: finish copying the state for peers, and copy the gradient for them to replay.

        `has_peers` is whether any group could have the state from before this update.
        """
        self._cache.wait_for_copy()
        self._keeps_update = self._cache.has_lagging_peers or (has_peers and self._keeps_last_update)
        if not self._keeps_update:
            self._cache.clear()
        elif not totals.bad_microbatches:
            accumulator = self._engine.workload.accumulator
            self._cache.stage({"gradient": accumulator.export_mean()}, is_constant=accumulator.keeps_mean)

    def keep_update(self, previous_lineage: str, plan: StepPlan) -> None:
        """Offer the synchronous update that was just applied to peers that have missed it."""
        engine = self._engine
        if not self._has_updated:  # optimizers create their state in the first update
            self._has_updated = True
            self._reserve_buffer()
        if not self._keeps_update:
            return
        assert plan.totals is not None
        update = {
            "hash": plan.totals.hash,
            "bad_units": list(plan.totals.bad_microbatches),
            "details": dict(plan.totals.details),
            "made": plan.update_hash,
            "values": plan.describe_update(),
            "main_values": engine.workload.main_process.report() if self._cache.has_lagging_peers else None,
        }
        metadata = {**engine.metadata(), **engine.state.replay_metadata(), **update}
        self._cache.add_update(engine.step - 1, previous_lineage, metadata)

    def before_round(self, mean: "FragmentMean") -> None:
        """Prepare for an outer update: finish copying the state for peers, and copy the update for them to replay."""
        self._cache.wait_for_copy()
        self._keeps_update = self._ranks.first(self._cache.has_lagging_peers)
        if self._keeps_update:
            gathers = self._serves_unsharded and self._ranks.size > 1
            with self._heartbeat.phase(self._timeouts.phase):
                tensors, metadata = self._replays.pack_update(mean, gathers)
                self._cache.stage(tensors, **metadata)

    def keep_round(self, previous_step: int, previous_lineage: str) -> None:
        """Offer the outer update that was just applied to peers that have missed it."""
        if self._keeps_update:
            with self._heartbeat.phase(self._timeouts.phase):
                metadata = self._replays.replay_metadata()
            self._cache.add_update(previous_step, previous_lineage, metadata, self._serves_unsharded)

    # As a joiner -----------------------------------------------------------------------------------

    def fetch_state(self, request: effects.FetchState) -> tuple[FetchedPayload, float] | Failed:
        began_at = time.perf_counter()
        name = state_name(request.step, request.lineage, request.unsharded)
        is_gathered = request.unsharded and self._ranks.size > 1
        allocate_body = allocate_buffer if is_gathered else self._buffer.borrow
        result = self._fetch(request.donors, name, request.unsharded, allocate_body=allocate_body)
        return result if isinstance(result, Failed) else (result, began_at)

    def fetch_update(self, request: effects.FetchUpdate) -> tuple[effects.FetchResult, Totals] | Failed:
        """Fetch from peers the summed gradient and loss of the next step that this group missed.

        The `grad` of the returned totals is flat, on the CPU, and empty if the update was skipped.
        """
        began_at = time.perf_counter()
        fetched = self._fetch(request.donors, update_name(request.step, request.lineage))
        if isinstance(fetched, Failed):
            return fetched
        self._replayed_metadata = metadata = fetched.metadata
        loss = metadata.get("loss")
        totals = Totals(
            loss=math.nan if loss is None else loss,
            tokens=0,
            data=0,
            grad=fetched.tensors.get("gradient", torch.empty(0, device="cpu")),
            bad_microbatches=tuple(metadata["bad_units"]),
            seal=0,
            hash=metadata["hash"],
            details=metadata["details"],
        )
        _, step_hash = self.hash_step(request.step, metadata["hash"])
        result = self._result(fetched, began_at, step_hash)
        return replace(result, update_hash=metadata["made"], values=metadata["values"]), totals

    def finish_replay(self) -> None:
        """Load the peer's metadata that accompanied a missed update, after that update was applied here."""
        engine = self._engine
        engine.load_metadata(self._replayed_metadata)
        # A group that is left out is in no quorum of this step, and may have to take over after it.
        reports = self._ranks.first([self._replayed_metadata["main_values"], engine.workload.main_process.report()])
        if reports[0] and "leader" in reports[0]:
            engine.workload.main_process.receive([each for each in reports if each], has_peers=True)

    def replay_round(self, request: effects.ReplayRound) -> effects.FetchResult | Failed:
        began_at = time.perf_counter()
        name = update_name(request.step, request.lineage, request.unsharded)
        fetched = self._fetch(request.donors, name, request.unsharded, waits=False)
        return fetched if isinstance(fetched, Failed) else self._apply_round(request, fetched, began_at)

    def _fetch(
        self,
        donors: Mapping[str, str],
        name: str,
        unsharded: bool = False,
        waits: bool = True,
        allocate_body: Callable[[int], memoryview] = allocate_buffer,
    ) -> FetchedPayload | Failed:
        """Download the state or update called `name` on every rank, from the rank of the same number in each peer.

        It fails on all ranks or on none.
        """
        timeouts = self._timeouts

        def on_progress() -> None:
            self._heartbeat.expect(timeouts.phase, math.inf)
            if self._engine.stop.requested:
                raise TransferError("this group was asked to stop")

        def download() -> FetchedPayload:
            network = self._server.network
            try:
                peers = [network.find_peer(donor, address, self._ranks.rank) for donor, address in donors.items()]
            except ConnectionError as e:
                raise TransferError(str(e)) from None
            return fetch(
                peers,
                name,
                io_s=timeouts.exchange,
                stall_s=timeouts.phase,
                progress=on_progress,
                has_left=self._has_left,
                waits=waits,
                allocate_body=allocate_body,
                idle=self._idle_connections,
                silent_s=timeouts.connect / 2,
            )

        self._cache.clear()
        return self._on_all_ranks(download, unsharded)
