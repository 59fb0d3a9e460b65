"""Stops a launch when it is asked to: by a signal, a preemption notice or `outlast stop`."""

import contextlib
import math
import signal
import time
from collections.abc import Callable
from functools import partial

from outlast.core.events.reason_codes import ReasonCode
from outlast.core.lifecycle.ending import LaunchResult
from outlast.core.store.stop_request import StopRequest
from outlast.errors import EXIT_STOPPED
from outlast.launch.event_loop import EventLoop
from outlast.launch.multinode.shared_files import StoreFiles
from outlast.launch.replicas.replica_pool import ReplicaPool
from outlast.launch.shutdown import ShutdownController
from outlast.launch.store.outputs import OutputCopier
from outlast.launch.store.stop_watcher import StopWatcher
from outlast.utils.background import run_cancellable
from outlast.utils.messages.formatting import format_age
from outlast.utils.processes.signals import NOTICE_SIGNALS, KeyPressTracker
from outlast.utils.processes.stop_token import EXTRA_GRACE_S

ANSWER_TIMEOUT_S = 3.0
"""Time that a stopping launcher waits for a first answer from the lighthouse, or from the store in which hosts meet."""
_STOP_CAUSES = {ReasonCode.PREEMPTION: "preemption notice", ReasonCode.STOP_COMMAND: "outlast stop"}


class StopHandler:
    """Begins the shutdown when a stop is requested, and knows how much time that leaves for the store.

    Args:
        loop: The launcher's event loop, which collects the signals.
        pool: Its groups.
        shutdown: Ends those groups.
        outputs: Copies this host's outputs to the store, if there is one. A stop leaves the link to the checkpoint.
        files: The files through which the hosts meet, if those are in the store.
    """

    def __init__(
        self,
        loop: EventLoop,
        pool: ReplicaPool,
        shutdown: ShutdownController,
        outputs: OutputCopier | None,
        files: StoreFiles | None,
    ) -> None:
        self._loop = loop
        self._pool = pool
        self._shutdown = shutdown
        self._outputs = outputs
        self._files = files
        self._watcher = StopWatcher(loop.run_dir)
        self._keys = KeyPressTracker()
        self._has_notice = False
        self._stopped_at_s = math.inf
        self._patient_until_s = -math.inf
        """The monotonic time at which the extra time of `outlast stop` ends."""

    @property
    def request(self) -> StopRequest | None:
        """The record of `outlast stop`, once one has been found."""
        return self._watcher.request

    @property
    def reason_code(self) -> ReasonCode:
        """The code of the `stop` and `end` events."""
        if self.request:
            return ReasonCode.STOP_COMMAND
        return ReasonCode.PREEMPTION if self._has_notice else ReasonCode.OTHER

    @property
    def _is_stopping(self) -> bool:
        return self._stopped_at_s < math.inf

    def watch_for_command(self, store: Callable[[], str]) -> None:
        """Begin to look for `outlast stop`. See `StopWatcher.start` for the argument."""
        self._watcher.start(store)

    def close(self) -> None:
        """Stop looking for it."""
        self._watcher.close()

    def on_notice(self, notice: str) -> None:
        """Make the loop stop as on SIGTERM. Runs in the polling thread."""
        self._loop.log(f"this host is about to be preempted: {notice}")
        self._has_notice = True
        self._loop.signals.append(signal.SIGTERM)

    def poll(self) -> None:
        """Act on the signals that have arrived, and on `outlast stop`."""
        self._handle_signals()
        shutdown = self._shutdown.state
        if self.request and not (shutdown and shutdown.terminated):
            self._on_stop_command()

    def is_late(self, earliest_s: float = 0.0, reserved_s: float = 0.0) -> bool:
        """Return whether to stop waiting for the store: a stop's time is up, or the store hasn't answered since."""
        self._handle_signals()
        now = time.monotonic()
        if self._files and self._files.answered_at < self._stopped_at_s < now - ANSWER_TIMEOUT_S:
            return True
        shutdown = self._shutdown.state if self._is_stopping and now > self._patient_until_s else None
        return shutdown is not None and now > max(earliest_s, shutdown.deadline_s - reserved_s)

    def run_until_late(self, call: Callable[..., None], *args: object) -> None:
        """Make a call that waits for the store, and abandon it once `is_late`."""
        with contextlib.suppress(TimeoutError):
            run_cancellable(partial(call, *args), lambda: TimeoutError() if self.is_late() else None)

    def _handle_signals(self) -> None:
        while self._loop.signals:
            self._on_signal(self._loop.signals.pop(0))

    def _on_signal(self, number: int) -> None:
        for group in self._pool.groups if number in NOTICE_SIGNALS else ():
            if group.incarnation in self._loop.progress.committed:  # its script may have a handler that requeues
                group.signal(signal.Signals(number))
        hurried = self._keys.is_repeated_press(number, time.monotonic())
        if not self._is_stopping:
            self._begin_stop(number, self._pool.options.stop_s)
        elif hurried:
            self._shutdown.kill("Ctrl-C was pressed again")
        elif time.monotonic() < self._patient_until_s:
            self._withdraw_extension(number)

    def _on_stop_command(self) -> None:
        """Stop as on SIGTERM, but with extra time for the last checkpoint and the outputs."""
        self._patient_until_s = time.monotonic() + EXTRA_GRACE_S
        if self._shutdown.state:  # the run has finished, so the remaining groups have nothing to save
            self._begin_stop(signal.SIGTERM, self._pool.options.stop_s)
        else:
            self._pool.extend_grace()
            self._begin_stop(signal.SIGTERM, self._pool.options.stop_s + EXTRA_GRACE_S)

    def _withdraw_extension(self, number: int) -> None:
        """Leave `outlast stop` only the usual grace period from now on, because a signal has arrived."""
        self._patient_until_s = -math.inf
        self._loop.log(f"{signal.Signals(number).name}: the stop now has at most {self._pool.options.stop_s:g} s left")
        self._shutdown.shorten(self._pool.options.stop_s)
        self._pool.withdraw_extension()

    def _begin_stop(self, number: int, grace_s: float) -> None:
        self._stopped_at_s = time.monotonic()
        if self._outputs:
            self._outputs.is_paused = True
        members = [self._loop.member(g.name, g.incarnation) for g in self._pool.groups if g.state == "running"]
        self._loop.emit("stop", members=members, signal=signal.Signals(number).name, reason_code=self.reason_code)
        name = _STOP_CAUSES.get(self.reason_code, signal.Signals(number).name)
        hint = "; press Ctrl-C again to stop at once" if number == signal.SIGINT else ""
        who = "training stops after the" if len(self._pool.groups) == 1 else "the groups exit after their"
        if self._loop.progress.has_other_hosts and not self.request:
            who = "this host leaves the pool after its"
        limit = f", within {grace_s:g} s"
        if grace_s > EXTRA_GRACE_S:
            limit = f"; a slow step or upload may take up to {format_age(grace_s)}"
        self._loop.log(f"{name}: {who} current step{limit}{hint}")
        self._shutdown.begin(LaunchResult(EXIT_STOPPED, f"stopped as asked ({name})"), grace_s, terminate=True)
