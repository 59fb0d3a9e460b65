"""Stops a launcher's groups while another launch trains their run, and starts them again when that has ended."""

import time

from outlast.launch.event_loop import EventLoop
from outlast.launch.multinode.store_lease import StoreLease
from outlast.launch.outputs.records import Overtaken
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.store.outputs import OutputCopier
from outlast.launch.store.stored_start import prepare_listings


class Standby:
    """Applies the state of the store's lease to a launcher's groups.

    Args:
        loop: The launcher's event loop.
        pool: Its groups.
        lease: The lease of the run's store.
        outputs: Copies this host's outputs to the store, if there is one.
    """

    def __init__(self, loop: EventLoop, pool: ReplicaPool, lease: StoreLease, outputs: OutputCopier | None) -> None:
        self._loop = loop
        self._pool = pool
        self._lease = lease
        self._outputs = outputs
        self._stopped: list[int] = []
        self._has_warned = False

    @property
    def is_waiting(self) -> bool:
        """Whether the groups were stopped because of another launch."""
        return bool(self._stopped)

    def poll(self) -> None:
        """Stop or start the groups, if that is due."""
        # A group has compared its settings with the store's, or has none to compare.
        if self._loop.progress.reached or self._pool.options.script_options.own_resume:
            self._lease.accept()
        conflict = self._lease.conflict
        if self.is_waiting:
            if not (conflict or self._pool.is_active()):
                self._start_groups()
        elif conflict and self._pool.options.nodes > 1:  # one launcher can't stop a group that spans hosts
            if not self._has_warned:
                self._loop.log(f"warning: this host repeats work, because {conflict}")
            self._has_warned = True
        elif conflict and not self._loop.progress.has_finished and self._pool.present():
            self._stop_groups(conflict)

    def _stop_groups(self, conflict: str) -> None:
        self._loop.log(f"warning: this host waits, because {conflict}")
        if self._outputs:
            self._outputs.is_paused = self._outputs.has_waited = True
        groups = self._pool.present()
        self._stopped = [group.number for group in groups]
        self._loop.emit("leave", groups=self._stopped)
        self._pool.leave(groups)
        if not self._lease.has_held:  # a graceful stop would upload its checkpoint and files over later ones
            self._pool.kill("the other launch has these steps")
            if self._outputs:
                self._outputs.journal.note(Overtaken(time.time_ns()))

    def _start_groups(self) -> None:
        self._loop.log("the other launch has ended or is lost, so this host continues the run")
        prepare_listings(self._loop.run_dir, self._pool.store)
        if self._outputs:
            self._outputs.is_paused = False
        self._loop.emit("join", groups=self._stopped)
        self._pool.add(self._stopped)
        self._stopped = []
