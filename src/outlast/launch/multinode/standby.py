"""Stops a launcher's groups while another launch trains their run, and starts them again when that has ended.

A launcher that was paused, or cut off from the store, may have missed such a launch. So it then compares its step with
the store's, and if that is later, starts its groups again from there.
"""

import time
from concurrent.futures import Future

from outlast.config.store_urls import training_location
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.launch.event_loop import EventLoop
from outlast.launch.multinode.store_lease import StoreLease
from outlast.launch.outputs.records import Overtaken
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.store.outputs import OutputCopier
from outlast.launch.store.stored_start import prepare_listings
from outlast.utils.background import DaemonThreadPool, run_briefly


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
        self._reader = DaemonThreadPool("stored step", max_workers=1)
        self._stored_step: Future[int | None] | None = None
        self._num_absences = 0
        self._adopted = (0, 0)
        """The training and the step for which the groups were last started again. That checkpoint may be unusable."""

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
        if self._pool.options.nodes == 1 and self._loop.progress.reached and self._pool.present():
            self._compare_after_absence()
        if self.is_waiting:
            if not (conflict or self._pool.is_active()):
                self._start_groups()
        elif self._stored_step:  # its result decides whether the groups may store anything as they stop
            return
        elif conflict and self._pool.options.nodes > 1:  # one launcher can't stop a group that spans hosts
            if not self._has_warned:
                self._loop.log(f"warning: this host repeats work, because {conflict}")
            self._has_warned = True
        elif conflict and not self._loop.progress.has_finished and self._pool.present():
            self._report_wait(conflict)
            self._stop_groups(is_behind=not self._lease.has_held)

    def _compare_after_absence(self) -> None:
        """Read the store's step in the background if this launcher was absent, and stop the groups if it is later."""
        training = self._loop.training
        if not self._stored_step and self._lease.num_absences > self._num_absences:
            self._num_absences = self._lease.num_absences
            store = CheckpointStore(training_location(self._pool.store, training))
            self._stored_step = self._reader.submit(run_briefly, lambda: store.newest_commit().step)
        if not (self._stored_step and self._stored_step.done()):
            return
        stored_step = self._stored_step.result() or 0
        self._stored_step = None
        self._loop.read_events()
        step = self._loop.progress.step
        if stored_step > step and (training, stored_step) != self._adopted:
            self._adopted = training, stored_step
            self._loop.log(f"this host is at step {step}, but another launch has meanwhile stored step {stored_step}")
            if self._lease.conflict:
                self._report_wait(self._lease.conflict)
            self._stop_groups(is_behind=True)

    def _report_wait(self, conflict: str) -> None:
        self._loop.log(conflict if self._lease.expects_spares else f"warning: this host waits, because {conflict}")

    def _stop_groups(self, is_behind: bool) -> None:
        if self._outputs:
            self._outputs.is_paused = self._outputs.has_waited = True
        groups = self._pool.present()
        self._stopped = [group.number for group in groups]
        self._loop.emit("leave", groups=self._stopped)
        self._pool.leave(groups)
        if is_behind:  # a graceful stop would upload its checkpoint and files over later ones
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
