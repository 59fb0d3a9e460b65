"""A rank's cache of state snapshots and subsequent updates, kept for lagging groups."""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from outlast.core.checkpoint.host_buffer import SMALL_BYTES, HostBuffer, allocate_buffer, shard_bytes
from outlast.core.events import seconds_since
from outlast.core.parallel import first_line
from outlast.core.parallel.devices import on_stream, side_stream
from outlast.core.parallel.shards import local
from outlast.core.replication.transfer.server import Payload, PayloadServer, layout, pack

MAX_STATES = 2
"""Maximum number of snapshots, for groups that joined at different steps. The oldest is evicted first."""
CHECKPOINT_WAIT_S = 3.0
"""How long a snapshot waits for a checkpoint write to free the host buffer, before it allocates a second one."""


def state_name(step: int, lineage: str, unsharded: bool = False) -> str:
    """Return the payload name of the state after a commit. `unsharded` selects full tensors instead of shards."""
    return f"{'whole' if unsharded else 'state'}/{step}/{lineage}"


def update_name(step: int, lineage: str, unsharded: bool = False) -> str:
    """Return the payload name of the update that follows a commit. `unsharded` selects full tensors."""
    return f"{'whole-update' if unsharded else 'update'}/{step}/{lineage}"


class SnapshotCache:
    """Snapshots and updates for peers. Training waits for a copy only if the next update would change its source.

    A snapshot uses the rank's host buffer, and is dropped once no group needs it. It gets temporary memory only if the
    buffer holds a snapshot for a group that joined at another step, or a checkpoint that is slow to write.

    Args:
        server: Serves the cached payloads.
        buffer: The memory for a snapshot, which checkpoints use too.
        idle_s: The payloads are dropped after this long without a request.
        last_update: If given, the memory in which the last update is cached even if no group lags, so that a group that
            misses only that update needn't fetch the complete state. This costs a copy of each gradient.
        slow_link: Whether a second download of the state is so slow that more updates are worth their memory.
    """

    def __init__(
        self,
        server: PayloadServer,
        buffer: HostBuffer,
        idle_s: float,
        last_update: HostBuffer | None = None,
        slow_link: bool = False,
    ) -> None:
        self._server = server
        self._buffer = buffer
        self._idle_s = idle_s
        self._slow_link = slow_link
        self._keeps_last = last_update is not None
        self._allocate_update = last_update.borrow if last_update else allocate_buffer
        self._behind: set[str] = set()  # lagging groups
        self._replaying: set[str] = set()  # groups that were told to replay updates, and aren't back yet
        self._states: dict[str, set[str]] = {}  # snapshot -> the groups that may still download it
        self._updates: deque[Payload] = deque()
        self._staged: Payload | None = None  # the update that is being committed
        self._borrows = False  # the last update is in the memory in which the next one would arrive
        self._state_bytes = 0
        self._first_step: int | None = None
        self._copying: threading.Thread | None = None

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

    def is_serving_state(self, patience_s: float) -> bool:
        """Return whether a snapshot is still needed, after dropping all if no peer has asked for `patience_s`."""
        if not self._server.preparing and self._server.idle_s > patience_s:
            self._release(self._behind)
        return bool(self._states)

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
        is_gathered: bool = False,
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
            is_gathered: Whether `state` has all ranks' shards, for which the host buffer shouldn't grow.
        """
        groups = groups_of(members)
        self._behind |= groups
        self._server.last_request_at = time.monotonic()
        self._release(groups, but=name)  # they have finished or abandoned any earlier download
        if self.has(name) or not state:
            self._states.get(name, set()).update(groups)
            self._server.announced = ""
            return
        self.wait_for_copy()
        earlier_groups = self._states.pop(name, set())  # of a copy that failed
        while len(self._states) >= MAX_STATES:
            self._drop_state(next(iter(self._states)))
        if not (self._states or is_gathered or self._buffer.is_small):
            self._buffer.wait_until_free(CHECKPOINT_WAIT_S)
        self._states[name] = groups | earlier_groups
        self._first_step = step + 1 if self._first_step is None else self._first_step
        shards = {key: local(t.detach()) for key, t in state.items()}
        self._state_bytes = shard_bytes(shards)
        self._server.preparing = name
        self._server.announced = ""
        stream = next((side_stream(t.device, "snapshot") for t in shards.values() if t.is_cuda), None)

        def copy() -> None:
            started = time.perf_counter()
            failed = {}
            try:
                with on_stream(stream):
                    payload = pack(
                        name, shards, metadata, allocate_buffer if is_gathered else self._buffer.borrow, True
                    )
                _ = payload.large_metadata  # serialized here, so that no request times out on it
                self._server.publish(payload)
            except (MemoryError, RuntimeError) as e:  # the lagging group uses another donor, or retries
                failed = {"failed": first_line(e)}
            self._server.preparing = ""
            on_done(bytes=self._state_bytes, seconds=seconds_since(started), **failed)

        self._copying = threading.Thread(target=copy, name="copy", daemon=True)
        self._copying.start()

    def wait_for_copy(self, timeout_s: float | None = None) -> None:
        """Wait for the running copy, because its source is about to change."""
        if self._copying:
            self._copying.join(timeout_s)
            self._copying = self._copying if self._copying.is_alive() else None

    def stage(self, tensors: Mapping[str, Tensor], is_constant: bool = False, **metadata: Any) -> None:
        """Copy an update's gradient before it is applied, if a lagging peer may need to replay it.

        If it `is_constant`, it is a tensor of bytes named `gradient`, which needs no copy if it is in host memory.
        """
        if self._behind or self._keeps_last:
            self._staged = None
            if self._behind or not self._replaying:  # or else a peer may be fetching the last update
                self._make_space(shard_bytes(tensors))  # first, so that the copy can reuse the memory
            self._borrows = is_constant and tensors["gradient"].is_cpu
            if self._borrows:
                self._staged = Payload("", layout(tensors), tensors["gradient"].numpy().data, metadata)
            else:
                self._staged = pack("", tensors, metadata, self._allocate_update)

    def add_update(self, step: int, lineage: str, metadata: Mapping[str, Any], unsharded: bool = False) -> None:
        """Cache the update that follows a commit, for lagging peers. If nothing was staged, it was skipped."""
        if not self._behind and not self._keeps_last:
            return
        update, self._staged = self._staged or pack("", {}, {}), None
        update = replace(update, name=update_name(step, lineage, unsharded), metadata={**update.metadata, **metadata})
        self._make_space(len(update.body))
        self._server.publish(update)
        self._updates.append(update)
        self._first_step = step + 2 - len(self._updates)

    def _make_space(self, num_bytes: int) -> None:
        """Evict the oldest updates until one more of this size fits."""
        limit = max_update_bytes(self._state_bytes, num_bytes, self._slow_link) if self._behind else -1
        while self._updates and num_bytes + sum(len(u.body) for u in self._updates) > limit:
            self._drop_oldest_update()

    def prune(self, active: Collection[str], replaying: Collection[str] = ()) -> None:
        """Drop what isn't needed now that the `active` members are up to date, unless others are replaying updates."""
        active_groups = groups_of(active)
        replaying_groups = groups_of(replaying)
        if replaying:
            self._server.last_request_at = time.monotonic()
            if self._behind:  # they may rely on updates cached for a member that has caught up
                self._behind |= replaying_groups
        self._release(active_groups | replaying_groups)
        self._behind -= active_groups
        is_abandoned = self._server.idle_s >= self._idle_s
        self._replaying = set() if is_abandoned else (self._replaying | replaying_groups) - active_groups
        if is_abandoned or not self._behind:
            self._drop(keep_updates=int(self._keeps_last and (bool(self._replaying) or not self._borrows)))

    def clear(self) -> None:
        """Drop all cached snapshots and updates, because this rank is about to load a different state."""
        self._drop(keep_updates=0)

    def _drop(self, keep_updates: int) -> None:
        """Drop all snapshots, and all but the last `keep_updates` updates."""
        self._behind.clear()
        for name in list(self._states):
            self._drop_state(name)
        while len(self._updates) > keep_updates:
            self._drop_oldest_update()
        if not self._updates:
            self._first_step = self._staged = None

    def _release(self, groups: set[str], but: str = "") -> None:
        """Record that `groups` need no snapshot except `but`, and drop the snapshots that no other group needs."""
        for name in self._states.keys() - {but}:
            self._states[name] -= groups
            if not self._states[name]:
                self._drop_state(name)

    def _drop_state(self, name: str) -> None:
        if name == self._server.preparing:
            self.wait_for_copy()
        del self._states[name]
        self._server.payloads.pop(name, None)

    def _drop_oldest_update(self) -> None:
        self._server.evict(self._updates.popleft().name)
        self._first_step = (self._first_step or 0) + 1


def max_update_bytes(state_bytes: int, newest_bytes: int, slow_link: bool) -> int:
    """Return the memory for the updates that a lagging group replays, including the newest.

    That is two thirds of the state's size, or two updates if that is more. For a small state or a slow link, it is the
    state's size plus the newest update.
    """
    generous = state_bytes + newest_bytes
    return generous if slow_link else min(generous, max(2 * state_bytes // 3, 2 * newest_bytes, SMALL_BYTES))


def groups_of(members: Collection[str]) -> set[str]:
    """Return the group ids in members' names (`g0` for `g0:3fa2`), which stay the same across restarts."""
    return {member.partition(":")[0] for member in members}
