"""The launcher's event loop: watched file descriptors, signals, the event log and the console."""

import contextlib
import selectors
import signal
import socket
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, cast

from outlast.config.context.launch_context import training_suffix
from outlast.config.store_urls import training_location
from outlast.core.events import EventLog, EventTail, kinds
from outlast.core.events.checks import DamageReporter, EventChecker
from outlast.core.events.typed_emit import UncheckedKind, typed_emit
from outlast.launch.console.screen import Progress, Screen
from outlast.launch.store.launch_log import LAUNCHER, POOL, LaunchLog
from outlast.launch.store.store_reports import new_launch_name
from outlast.utils.messages.credentials import redact, redact_output
from outlast.utils.messages.plain_text import escape_controls
from outlast.utils.processes.signals import handle_stop_signals, in_main_thread

READ_INTERVAL_S = 0.1
"""Interval between reads of the event files."""

PER_LAUNCHER_EVENTS = ("launch", "join", "leave")
"""Events that describe one launcher's groups. Those read from the directory come from other hosts, and are ignored."""


class EventLoop:
    """The single-threaded loop through which all parts of the launcher do their I/O.

    Args:
        run_dir: The run directory.
        screen: The console.
    """

    def __init__(self, run_dir: Path, screen: Screen) -> None:
        self.run_dir = run_dir
        self.screen = screen
        self.progress = Progress(self.log, self._log_host_change)
        self.reports_hosts = False
        """Whether to print the hosts that come and go. The events name only one host of each group."""
        self.signals: list[int] = []
        """Signals that were received and not yet handled."""
        self._read_at = 0.0
        self._selector = selectors.DefaultSelector()
        self._cleanup = contextlib.ExitStack()
        if in_main_thread():
            self._install_signal_handlers()
        self.events = EventLog(run_dir, new_launch_name())
        self.launch_log = LaunchLog(run_dir, self.events.path.stem)
        self.training = 1
        """The number of the latest training that a group has begun in this launch, which `progress` describes."""
        self._tails = {path: self._new_tail(path, past=False) for path in (run_dir, *run_dir.glob("trainings/*"))}

    @property
    def training_dir(self) -> Path:
        """The run directory of that training."""
        return Path(training_location(self.run_dir, self.training))

    @property
    def tail(self) -> EventTail:
        """The reader of the groups' events in it. The launcher's own reach `progress` through `emit`."""
        return self._tails[self.training_dir]

    def forget_trainings(self) -> None:
        """Begin anew, because the groups' events have been deleted."""
        self.training = 1
        self.progress = Progress(self.log)
        self._tails = {self.run_dir: self._new_tail(self.run_dir, past=False)}

    def member(self, name: str, incarnation: str) -> str:
        """Return the name under which a group's process takes part in that training."""
        return f"{name}:{incarnation}{training_suffix(self.training)}"

    def _new_tail(self, run_dir: Path, past: bool) -> EventTail:
        return EventTail(run_dir, past=past, on_damaged=DamageReporter(self.log), check=EventChecker().check)

    def watch(self, fd: int, action: Callable[[], None]) -> None:
        """Call `action` whenever `fd` is readable."""
        self._selector.register(fd, selectors.EVENT_READ, action)

    def unwatch(self, fd: int) -> None:
        """Stop watching `fd`. Call this before closing it."""
        if fd >= 0 and fd in self._selector.get_map():
            self._selector.unregister(fd)

    def wait(self, timeout_s: float) -> None:
        """Wait for a readable descriptor, a signal or the timeout, and run the callbacks of readable descriptors."""
        for key, _ in self._selector.select(timeout_s):
            if self._selector.get_map().get(key.fd) is key:  # an earlier callback may have closed it
                key.data()
        if time.monotonic() - self._read_at >= READ_INTERVAL_S:
            self.read_events()

    def log(self, text: str, process: str = LAUNCHER) -> None:
        """Print a launcher message, which may quote a user's text."""
        self.screen.print_line(f"outlast launch: {escape_controls(redact(text))}")
        self.launch_log.append(process, [text])

    def _log_host_change(self, text: str) -> None:
        if self.reports_hosts:
            self.log(text, POOL)

    @typed_emit
    def emit(self, kind: UncheckedKind, **fields: Any) -> None:
        """Write a launcher event to the run's event log, and update the tracked progress with it."""
        if "reason" in fields:  # it may quote the program
            fields["reason"] = redact_output(fields["reason"])
        self.progress.add(cast("kinds.Event", self.events.emit(kind, **fields)))

    def read_events(self) -> None:
        """Read the run's new events, and update the tracked progress with them."""
        self._read_at = time.monotonic()
        self._add(self.tail.stream())
        while (path := Path(training_location(self.run_dir, self.training + 1))).is_dir():
            if not (events := self._tails.setdefault(path, self._new_tail(path, past=True)).read()):
                return
            self.training += 1
            self.progress = self.progress.for_next_training()
            self.log(f"training {self.training} of the program has its own run in {path}")
            self._add(events)

    def _add(self, events: Iterable[dict[str, Any]]) -> None:
        for event in (each for each in events if each["kind"] not in PER_LAUNCHER_EVENTS):
            if self.training > 1 and isinstance(event.get("life"), str):
                event["life"] = event["life"].removesuffix(training_suffix(self.training))
            self.progress.add(cast("kinds.Event", event))

    def _install_signal_handlers(self) -> None:
        """Make stop signals wake the loop, until `close`."""
        reader, writer = socket.socketpair()
        for end in (reader, writer):
            self._cleanup.enter_context(end).setblocking(False)

        def drain() -> None:
            with contextlib.suppress(BlockingIOError):
                reader.recv(4096)

        self._cleanup.callback(handle_stop_signals(lambda number, _: self.signals.append(number)))
        self._cleanup.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False))
        self.watch(reader.fileno(), drain)

    def close(self) -> None:
        """Restore the signal handlers, and close the selector, the event log and the console."""
        self._cleanup.close()
        self._selector.close()
        self.events.close()
        self.screen.close()
