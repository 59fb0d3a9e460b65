"""Healing through a bucket: a lagging group replays the log of rounds, or else loads a snapshot that a peer uploads."""

import math
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from outlast.config.timeouts import Timeouts
from outlast.core.checkpoint.host_buffer import allocate_buffer, shard_bytes
from outlast.core.engine.engine import Engine
from outlast.core.events import seconds_since
from outlast.core.parallel.full_tensors import gather
from outlast.core.replication.healing import round_log
from outlast.core.replication.healing.round_log import Commit
from outlast.core.replication.healing.state_loader import StateLoader
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.transfer.client import FetchedPayload, TransferError, tensors_in
from outlast.core.replication.transfer.server import Payload, pack
from outlast.core.replication.transfer.snapshot_cache import groups_of
from outlast.core.replication.transport.bucket import BucketTransport, directory_of, in_parallel
from outlast.core.replication.transport.bucket_store import PART_BYTES, Check, Part, part_in, pause
from outlast.core.replication.transport.errors import TransportError
from outlast.core.semisync.fragment_sync import FragmentMean

BUCKET = "the bucket"
"""The donor that events name for replayed rounds."""
PRUNE_EVERY = 4
"""The number of rounds between two deletions of expired objects."""
TURN_S = 2.0
"""How long each group has to log a round before the next one does. R2 allows one write per second to a key."""
KEPT_AT_END = 2
LAGGING_FACTOR = 4
"""How many times more rounds are kept while a group is catching up."""


class _Worker:
    """Runs jobs on the bucket one after the other, in a daemon thread. A failed job is dropped with a warning."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._jobs = queue.Queue[tuple[str, Callable[[], object]]]()
        self._log = log
        threading.Thread(target=self._run, name="bucket", daemon=True).start()

    def submit(self, what: str, job: Callable[[], object]) -> None:
        self._jobs.put((what, job))

    @property
    def is_idle(self) -> bool:
        return not self._jobs.unfinished_tasks

    def _run(self) -> None:
        while True:
            what, job = self._jobs.get()
            try:
                job()
            except TransportError as e:
                self._log(f"warning: {what} failed: {e}")
            del job  # it may hold a snapshot
            self._jobs.task_done()


class BucketRecovery(StateLoader):
    """Writes the log of rounds and snapshots for lagging peers, and reads them when this group is behind.

    Args:
        engine: The engine whose state is served or replaced.
        heartbeat: Its watchdog is told how long a transfer may take.
        timeouts: The job's timeouts.
        transport: Has the bucket's objects, and this group's index in the round.
        name: This incarnation's member name.
        missing: Describes one of the given members that has left, or returns "".
    """

    _download_errors = (TransferError, TransportError, FileNotFoundError)

    def __init__(
        self,
        engine: Engine,
        heartbeat: Heartbeat,
        timeouts: Timeouts,
        transport: BucketTransport,
        name: str,
        missing: Callable[[Sequence[str]], str],
    ) -> None:
        super().__init__(engine, heartbeat, timeouts)
        self._transport = transport
        self._store = transport.store
        self._name = name
        self._missing = missing
        self._records, self._snapshots, self._pruning = (_Worker(engine.log) for _ in range(3))
        self.first_kept_step: int | None = None
        """The first step that the log is known to have. None unless this group has logged its last commit."""
        self._mean: FragmentMean | None = None
        self._uploaded = ""
        self._num_commits = 0
        self._lagging = set[str]()
        self._path: list[Commit] = []

    def close(self, timeout_s: float) -> None:
        """Finish the pending uploads, and after the run's last round, delete all but the newest rounds."""
        engine = self._engine
        until = time.monotonic() + timeout_s
        if engine.step == engine.total_steps and self._ranks.rank == 0 and engine.is_leader():
            self._pruning.submit("deleting old rounds", partial(self._prune, self._num_commits - KEPT_AT_END))
        while not all(w.is_idle for w in (self._records, self._snapshots, self._pruning)) and time.monotonic() < until:
            time.sleep(0.01)

    # As a donor ------------------------------------------------------------------------------------

    def serve(self, step: int, lineage: str, request: effects.ServeState) -> int | None:
        """Start uploading a snapshot if a peer needs one and this is the first group. Return `first_kept_step`."""
        engine = self._engine
        ranks = self._ranks
        self._lagging = (self._lagging | groups_of(request.behind + request.replaying)) - groups_of(request.active)
        directory = _snapshot_directory(step, lineage, self._name, request.unsharded, ranks.rank)
        if request.behind and request.active[0] == self._name and directory != self._uploaded:
            began_at = time.perf_counter()
            gathers = request.unsharded and ranks.size > 1
            self._uploaded = directory
            with self._heartbeat.phase(self._timeouts.phase):
                tensors, metadata = engine.export_state()
                tensors = gather(tensors, ranks) if gathers else tensors
                if gathers and ranks.rank:
                    return self.first_kept_step
                payload = pack("", tensors, metadata)
            engine.events.emit(
                "snapshot",
                step=engine.step,
                joiners=list(request.behind),
                bytes=len(payload.body),
                seconds=seconds_since(began_at),
            )
            self._snapshots.submit("uploading a snapshot", partial(self._upload, directory, payload))
        return self.first_kept_step

    def _upload(self, directory: str, payload: Payload) -> None:
        """Upload a snapshot, its manifest first, so that the joiner downloads each part as soon as it exists."""
        chunks = [payload.body[i : i + PART_BYTES] for i in range(0, len(payload.body), PART_BYTES)]
        manifest = {"tensors": payload.tensors, "facts": payload.metadata}
        manifest["parts"] = [part_in(directory, chunk) for chunk in chunks]
        self._store.put_message(f"{directory}/manifest", manifest, _never)
        for chunk in chunks:  # one at a time, which leaves the rounds most of the link
            self._store.put_part(directory, bytes(chunk), _never)

    def before_round(self, mean: FragmentMean) -> None:
        """Note which objects the round that is being committed consists of."""
        self._mean = mean

    def keep_round(self, previous_step: int, previous_lineage: str) -> None:
        """Add the round that was just committed to the log, and let the leader delete expired rounds."""
        engine = self._engine
        mean, self._mean = self._mean, None
        self._num_commits = previous_step + 1
        assert mean is not None
        with self._heartbeat.phase(self._timeouts.phase):
            record = self._replays.replay_metadata()
        lanes = engine.coordinator.num_exchanging_ranks
        rank = self._ranks.rank
        commit = Commit(previous_step, previous_lineage, record["window"][str(previous_step + 1)], lanes)
        contributions = [each for each in mean.contributions if each.weight]
        record |= {"weights": [each.weight for each in contributions], "chunks": mean.part_sizes}
        record["parts"] = [each.parts for each in contributions]
        if rank < lanes:
            wait_s = TURN_S * self._transport.rank
            self._records.submit(
                "logging a round", partial(self._store.create_message, commit.name(rank), record, _never, wait_s)
            )
        self.first_kept_step = self.first_kept_step or previous_step + 1
        if rank == 0 and engine.is_leader() and previous_step % PRUNE_EVERY == 0 and self._pruning.is_idle:
            round_bytes = lanes * sum(part.size for each in contributions for part in each.parts)
            kept = round_log.rounds_to_keep(self._ranks.size * shard_bytes(engine.tensors()), round_bytes)
            first_kept = self._num_commits - kept * (LAGGING_FACTOR if self._lagging else 1)
            if first_kept > 0:
                self._pruning.submit("deleting old rounds", partial(self._prune, first_kept))

    def _prune(self, first_kept: int) -> None:
        for name in round_log.expired(self._store.names("", _never), first_kept):
            self._store.remove(name, _never)

    # As a joiner -----------------------------------------------------------------------------------

    def fetch_state(self, request: effects.FetchState) -> tuple[FetchedPayload, float] | Failed:
        began_at = time.perf_counter()
        donor = next(iter(request.donors))
        directory = _snapshot_directory(request.step, request.lineage, donor, request.unsharded, self._ranks.rank)
        self.first_kept_step = None
        result = self._on_all_ranks(partial(self._download_state, directory, donor), request.unsharded)
        return result if isinstance(result, Failed) else (result, began_at)

    def _download_state(self, directory: str, donor: str) -> FetchedPayload:
        def once_uploaded(get: Callable[[Any, Check], Any], reference: Any) -> Any:
            began_at = time.monotonic()
            while True:
                departure = self._missing([donor])
                try:
                    return get(reference, self._check)
                except FileNotFoundError:
                    waited_s = time.monotonic() - max(began_at, self._store.failed_at)
                    if departure or waited_s > self._timeouts.phase:
                        raise TransferError(departure or f"{donor} uploaded nothing for {waited_s:.0f} s") from None
                    pause(waited_s, self._check)

        manifest = once_uploaded(self._store.get_message, f"{directory}/manifest")
        parts = [Part(*part) for part in manifest["parts"]]
        offset = 0
        body = allocate_buffer(sum(part.size for part in parts))
        for data in in_parallel(partial(once_uploaded, self._store.get_part, part) for part in parts):
            body[offset : offset + len(data)] = data
            offset += len(data)
        return FetchedPayload(manifest["facts"], tensors_in(body, manifest["tensors"]), offset, {donor: offset})

    def replay_round(self, request: effects.ReplayRound) -> effects.FetchResult | Failed:
        began_at = time.perf_counter()
        ranks = self._ranks
        self.first_kept_step = None
        known = round_log.path(self._path, request.step, request.lineage, request.target)
        if not known:
            found = self._on_all_ranks(partial(self._find_path, request), unsharded=True)
            if isinstance(found, Failed):
                return found
            self._path = known = [Commit(*commit) for commit in found.metadata["path"]]
        commit = known[0]
        if commit.lanes not in (1, ranks.size):
            return Failed(f"the log has the shards of groups with {commit.lanes} ranks, but this one has {ranks.size}")
        request = replace(request, unsharded=commit.lanes < ranks.size)
        fetched = self._on_all_ranks(partial(self._download_round, commit), request.unsharded)
        return fetched if isinstance(fetched, Failed) else self._apply_round(request, fetched, began_at)

    def _find_path(self, request: effects.ReplayRound) -> FetchedPayload:
        """Find the commits to replay. If the peers have just made the target commit, wait for its record."""
        began_at = time.monotonic()
        while True:
            log = round_log.commits(self._store.names(round_log.DIRECTORY, self._check))
            if found := round_log.path(log, request.step, request.lineage, request.target):
                return FetchedPayload({"path": found}, {}, 0, {})
            waited_s = time.monotonic() - max(began_at, self._store.failed_at)
            is_logged = not request.target or any(commit.lineage == request.target for commit in log)
            if is_logged or waited_s > self._timeouts.exchange:
                raise TransferError("the bucket's log doesn't lead from this group's state to that of its peers")
            pause(waited_s, self._check)

    def _download_round(self, commit: Commit) -> FetchedPayload:
        """Download a round's record and contributions, in the form that `unpack_update` reads."""
        began_at = time.monotonic()
        name = commit.name(self._ranks.rank)
        while self._ranks.rank and name not in self._store.names(round_log.DIRECTORY, self._check):
            if (waited_s := time.monotonic() - began_at) > self._timeouts.exchange:  # ranks log independently
                break
            pause(waited_s, self._check)
        record: Mapping[str, Any] = self._store.get_message(name, self._check)
        if not self._replays.can_replay(record):
            raise TransferError("an earlier version of outlast has logged this round in another format")
        parts = {f"{i}.{j}": Part(*part) for j, each in enumerate(record["parts"]) for i, part in enumerate(each)}
        contents = in_parallel(partial(self._store.get_part, part, self._check) for part in parts.values())
        tensors = {
            key: torch.frombuffer(bytearray(data), dtype=torch.uint8) for key, data in zip(parts, contents, strict=True)
        }
        num_bytes = sum(part.size for part in parts.values())
        return FetchedPayload(record, tensors, num_bytes, {BUCKET: num_bytes})

    def _check(self) -> None:
        if self._engine.stop.must_abandon_step():
            raise TransportError("there is no time to finish the heal before this group stops")
        self._heartbeat.expect(self._timeouts.phase, math.inf)  # each wait here has a limit of its own


def _snapshot_directory(step: int, lineage: str, donor: str, unsharded: bool, rank: int) -> str:
    return directory_of(step, f"{'unsharded' if unsharded else 'state'}.{lineage}.{donor}.r{rank}")


def _never() -> None:
    """Let a background job run until it ends, or the store's own time limit expires."""
