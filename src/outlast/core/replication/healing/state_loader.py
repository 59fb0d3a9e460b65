"""The part of healing that doesn't depend on the transport: loading a fetched state, and replaying a fetched round."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from torch import Tensor

from outlast.config.timeouts import Timeouts
from outlast.core.checkpoint.state_dict import StoredState, slice_digest
from outlast.core.engine.engine import Engine
from outlast.core.engine.leadership import leadership
from outlast.core.events import seconds_since
from outlast.core.events.phase_clock import timed_as
from outlast.core.parallel import RankZeroFailedError
from outlast.core.parallel.full_tensors import distribute_
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.protocol import effects
from outlast.core.replication.protocol.effects import Failed
from outlast.core.replication.transfer.client import FetchedPayload, TransferError

if TYPE_CHECKING:
    from outlast.core.semisync.strategy import SemiSync
    from outlast.core.semisync.update_replay import UpdateReplay


def has_custom_update(engine: Engine) -> bool:
    """Return whether a user's loop applies the updates that all groups share, which they then compare."""
    return engine.workload.spec.is_user_program and engine.sync.is_synchronous


class StateLoader(ABC):
    """Base class that brings a lagging group up to date, with all its ranks agreeing on each outcome.

    Args:
        engine: The engine whose state is replaced.
        heartbeat: Its watchdog is told how long a transfer may take.
        timeouts: The job's timeouts.
    """

    _download_errors: tuple[type[Exception], ...] = (TransferError,)

    def __init__(self, engine: Engine, heartbeat: Heartbeat, timeouts: Timeouts) -> None:
        self._engine = engine
        self._ranks = engine.ranks
        self._heartbeat = heartbeat
        self._timeouts = timeouts

    @property
    def _sync(self) -> "SemiSync":
        """The strategy, in semi-synchronous training."""
        return cast("SemiSync", self._engine.sync)

    @property
    def _replays(self) -> "UpdateReplay":
        from outlast.core.semisync.update_replay import UpdateReplay  # only a semi-synchronous run loads its code

        return UpdateReplay(self._engine, self._sync)

    @abstractmethod
    def fetch_state(self, request: effects.FetchState) -> tuple[FetchedPayload, float] | Failed:
        """Fetch the peers' training state without loading it. Return it with the time at which the transfer began."""

    @abstractmethod
    def replay_round(self, request: effects.ReplayRound) -> effects.FetchResult | Failed:
        """Fetch and apply the outer update of a round that this group missed. A failed transfer changes nothing.

        Raises:
            StorageError: The update gives other weights here than on the peer.
        """

    def heal(self, request: effects.FetchState) -> effects.FetchResult | Failed:
        """Replace this group's training state with its peers', or leave it unchanged if the transfer fails."""
        result = self.fetch_state(request)
        return result if isinstance(result, Failed) else self.load_state(request, *result)

    @timed_as("exchanging")
    def load_state(self, request: effects.FetchState, fetched: FetchedPayload, began_at: float) -> effects.FetchResult:
        """Load a peer's training state, as returned by `fetch_state`, into this group."""
        engine = self._engine
        stored = StoredState.in_memory("a peer's state", fetched.tensors, fetched.metadata)
        if request.unsharded and self._ranks.size > 1:
            stored = replace(stored, read_into=partial(self._scatter, fetched.tensors))
        with self._heartbeat.phase(self._timeouts.phase):
            engine.state.load(stored)
        engine.discard()
        engine.jump_to(request.step)
        leadership.update(is_leader=False)  # a peer has logged the missed steps, even if this group leads the next
        engine.load_metadata(fetched.metadata)
        return self._result(fetched, began_at)

    def _scatter(self, tensors: Mapping[str, Tensor], into: Mapping[str, Tensor]) -> None:
        """Give each rank its shards of the unsharded tensors that rank 0 has."""
        for name, target in into.items():
            distribute_(target, tensors.get(name), self._ranks)

    def _apply_round(
        self, request: effects.ReplayRound, fetched: FetchedPayload, began_at: float
    ) -> effects.FetchResult:
        with self._heartbeat.phase(self._timeouts.phase):
            self._replays.replay(fetched.tensors, fetched.metadata, request.unsharded and self._ranks.size > 1)
        leadership.update(is_leader=False)
        return self._result(fetched, began_at)

    def hash_step(
        self, step: int, totals_hash: str, seal: int = 0, by_tensor: dict[str, str] | None = None
    ) -> tuple[int, str]:
        """Return the attempt's checksum `seal` (0 if the ranks disagree on it), and the hashes that identify a commit.

        The hashes cover the step's summed gradient and a slice of the training state, which is hashed unsharded if
        peers have another number of ranks. `by_tensor` receives this rank's short hash of each tensor in the slice.
        """
        engine = self._engine
        unsharded = engine.coordinator.num_exchanging_ranks < self._ranks.size
        is_covered = has_custom_update(engine)  # by the hash of the last update
        state_hash = "-" if is_covered else slice_digest(engine.replicated_tensors(), step, unsharded, by_tensor)
        by_rank = self._ranks.all([seal, totals_hash, state_hash])[: 1 if unsharded else None]
        return seal if all(each[0] == seal for each in by_rank) else 0, " ".join(f"{a} {b}" for _, a, b in by_rank)

    def _result(self, fetched: FetchedPayload, began_at: float, step_hash: str = "") -> effects.FetchResult:
        """Summarize a finished transfer as a `FetchResult` that is the same on all ranks."""
        bytes_by_donor = Counter[str]()
        for each in self._ranks.all(dict(fetched.donors)):
            bytes_by_donor.update(each)
        window = {int(step): lineage for step, lineage in fetched.metadata["window"].items()}
        seconds = self._ranks.first(seconds_since(began_at))
        return effects.FetchResult(window, step_hash, seconds, bytes_by_donor, self._engine.sync.work)

    @timed_as("exchanging")
    def _on_all_ranks(self, download: Callable[[], FetchedPayload], unsharded: bool) -> FetchedPayload | Failed:
        """Run a download on every rank, or if it is unsharded, on rank 0. It fails on all ranks or on none."""
        fetched = None
        error = ""
        if unsharded and self._ranks.size > 1:
            return self._fetch_on_rank_zero(download)
        with self._heartbeat.phase(self._timeouts.phase):
            try:
                fetched = download()
            except self._download_errors as e:
                error = str(e)
            error = self._ranks.error(error)
            return fetched if fetched and not error else Failed(error)

    def _fetch_on_rank_zero(self, download: Callable[[], FetchedPayload]) -> FetchedPayload | Failed:
        """Download a peer's unsharded payload on rank 0. The other ranks get only its metadata."""
        phase = partial(self._heartbeat.phase, self._timeouts.phase)
        with phase():
            try:
                fetched = self._ranks.by_first(download, phase)
            except (*self._download_errors, RankZeroFailedError) as e:
                return Failed(str(e))
            metadata = self._ranks.first(fetched.metadata if fetched else {})
        return fetched or FetchedPayload(metadata, {}, 0, {})
