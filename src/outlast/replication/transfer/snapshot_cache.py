"""A rank's cache of state snapshots and subsequent updates, kept for lagging groups."""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from torch import Tensor

from outlast.events import seconds_since
from outlast.parallel import first_line
from outlast.parallel.devices import on_stream, side_stream
from outlast.parallel.parallelize import local
from outlast.replication.transfer.server import Payload, PayloadServer, allocate_buffer, pack

MAX_STATES = 2
"""Maximum number of snapshots, for groups that joined at different steps. The oldest is evicted first."""


def state_name(step: int, lineage: str, unsharded: bool = False) -> str:
    """Return the payload name of the state after a commit. `unsharded` selects full tensors instead of shards."""
    return f"{'whole' if unsharded else 'state'}/{step}/{lineage}"


def update_name(step: int, lineage: str, unsharded: bool = False) -> str:
    """Return the payload name of the update that follows a commit. `unsharded` selects full tensors."""
    return f"{'whole-' * unsharded}update/{step}/{lineage}"


class SnapshotCache:
    """Snapshots and updates for peers. Training waits for a copy only if the next update would change its source.

    Memory: a buffer for one copy of this rank's state is always reserved, so that no snapshot waits for an allocation.
    While a group lags, the cache holds up to `MAX_STATES` snapshots, and the newest update plus older ones up to the
    size of one more; beyond that the oldest are evicted.

    Args:
        server: Serves the cached payloads.
        idle_s: The payloads are dropped after this long without a request.
        keeps_last: Whether to cache the last update even if no group lags, so that a group that misses only that update
            needn't fetch the complete state. This costs a copy of each gradient.
    """

    def __init__(self, server: PayloadServer, idle_s: float, keeps_last: bool = False) -> None:
        self._server, self._idle_s, self._keeps_last = server, idle_s, keeps_last
        self._behind: set[str] = set()  # lagging groups
        self._states: deque[str] = deque()
        self._updates: deque[Payload] = deque()
        self._staged: Payload | None = None  # the update that is being committed
        self._limit_bytes = 0
        self._first_step: int | None = None
        self._copying: threading.Thread | None = None
        self._buffer: Any = None
        self._reserved = 0
        self._buffer_owner = ""  # the name of the snapshot that last used the buffer

    def reserve(self, state: Mapping[str, Tensor]) -> None:
        """Allocate a buffer for a snapshot of `state` in the background."""
        size = sum(local(t).nbytes for t in state.values())

        if size == self._reserved:
            return
        self._reserved = size

        def reserve() -> None:
            with suppress(MemoryError):  # a later snapshot reports the error if memory is still short
                self._buffer = allocate_buffer(size)

        threading.Thread(target=reserve, name="snapshot buffer", daemon=True).start()

    @property
    def cached_from(self) -> int | None:
        """The first step whose update is cached, or will be once it is committed. None if no group needs updates."""
        return self._first_step if self._behind or self._keeps_last else None

    @property
    def has_lagging_peers(self) -> bool:
        """Whether a lagging peer may still request the updates committed after its snapshot."""
        return bool(self._behind)

    def has(self, name: str) -> bool:
        """Return whether a payload is available or being prepared."""
        return name in self._server.payloads or name == self._server.preparing

    def announce(self, name: str) -> None:
        """Make clients wait for a snapshot until `offer` is called, because exporting a long history takes time."""
        self._server.announced = name

    def offer(
        self,
        name: str,
        step: int,
        state: Mapping[str, Tensor],
        metadata: Mapping[str, Any],
        members: Collection[str],
        on_done: Callable[..., object],
    ) -> None:
        """Start a snapshot of the state after a commit, for lagging members.

        The calling thread only takes references. It must call `wait_for_copy` before it changes the tensors.

        Args:
            name: The name under which clients request the snapshot.
            step: The number of committed steps.
            state: Name -> tensor. Empty if another rank serves the state.
            metadata: JSON values that accompany the tensors.
            members: The names of the lagging members.
            on_done: Called from another thread with the copy's `bytes` and `seconds`, and with `failed` after an error.
        """
        self._behind |= {_group(name) for name in members}
        self._server.last_request_at = time.monotonic()
        if self.has(name) or not state:
            self._server.announced = ""
            return
        self.wait_for_copy()
        while len(self._states) >= MAX_STATES:
            self._server.payloads.pop(self._states.popleft(), None)
        self._states.append(name)
        self._first_step = step + 1 if self._first_step is None else self._first_step
        shards = {key: local(t.detach()) for key, t in state.items()}
        self._limit_bytes = sum(t.nbytes for t in shards.values())
        self._server.preparing, self._server.announced = name, ""
        stream, buffer = next((side_stream(t.device) for t in shards.values() if t.is_cuda), None), None
        if self._buffer_owner not in self._server.payloads:
            buffer, self._buffer_owner = self._buffer, name

        def copy() -> None:
            started, failed = time.perf_counter(), {}
            try:
                with on_stream(stream):
                    payload = pack(name, shards, metadata, buffer)
                _ = payload.large_metadata  # serialized here, so that no request times out on it
                self._server.payloads[name] = payload
            except (MemoryError, RuntimeError) as e:  # the lagging group uses another donor, or retries
                failed = {"failed": first_line(e)}
            self._server.preparing = ""
            on_done(bytes=self._limit_bytes, seconds=seconds_since(started), **failed)

        self._copying = threading.Thread(target=copy, name="copy", daemon=True)
        self._copying.start()

    def wait_for_copy(self, timeout_s: float | None = None) -> None:
        """Wait for the running copy, because its source is about to change."""
        if self._copying:
            self._copying.join(timeout_s)
            self._copying = self._copying if self._copying.is_alive() else None

    def stage(self, tensors: Mapping[str, Tensor], **metadata: Any) -> None:
        """Copy an update's gradient before it is applied, if a lagging peer may need to replay it."""
        if self._behind or self._keeps_last:
            self._staged = pack("", tensors, metadata)

    def add_update(self, step: int, lineage: str, metadata: Mapping[str, Any], unsharded: bool = False) -> None:
        """Cache the update that follows a commit, for lagging peers. If nothing was staged, it was skipped."""
        if not self._behind and not self._keeps_last:
            return
        update, self._staged = self._staged or pack("", {}, {}), None
        update = replace(update, name=update_name(step, lineage, unsharded), metadata={**update.metadata, **metadata})
        self._server.payloads[update.name] = update
        self._updates.append(update)
        limit = self._limit_bytes + len(update.body) if self._behind else 0
        while len(self._updates) > self._keeps_last and sum(len(u.body) for u in self._updates) > limit:
            self._server.payloads.pop(self._updates.popleft().name, None)
        self._first_step = step + 2 - len(self._updates)

    def prune(self, active: Collection[str], replaying: Collection[str] = ()) -> None:
        """Drop what isn't needed now that the `active` members are up to date, unless others are replaying updates."""
        if self._behind and replaying:  # they may rely on updates cached for a member that has caught up
            self._behind |= {_group(name) for name in replaying}
            self._server.last_request_at = time.monotonic()
        self._behind -= {_group(name) for name in active}
        if self._behind and time.monotonic() < self._server.last_request_at + self._idle_s:
            return
        self._drop(keep_updates=int(self._keeps_last))

    def clear(self) -> None:
        """Drop all cached snapshots and updates, because this rank is about to load a different state."""
        self._drop(keep_updates=0)

    def _drop(self, keep_updates: int) -> None:
        """Drop all snapshots, and all but the last `keep_updates` updates."""
        self._behind.clear()
        if self._states:
            self.wait_for_copy()
            while self._states:
                self._server.payloads.pop(self._states.popleft(), None)
        while len(self._updates) > keep_updates:
            self._server.payloads.pop(self._updates.popleft().name, None)
            self._first_step = (self._first_step or 0) + 1
        if not self._updates:
            self._first_step = self._staged = None


def _group(member: str) -> str:
    """Return the group id in a member's name (`g0` for `g0:3fa2`), which stays the same across restarts."""
    return member.partition(":")[0]
