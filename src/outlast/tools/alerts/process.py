"""A subprocess of the launcher that sends alerts, so that slow deliveries never block training.

The launcher writes its settings to stdin as one line of JSON, and `over` when it exits cleanly. It relays this
process's stdout to the console. The process outlives a killed launcher in order to report the kill.

Usage: python -m outlast.tools.alerts.process
"""

import heapq
import io
import json
import select
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from outlast.config.store_urls import training_location
from outlast.core.events import EventTail, event_files, kinds
from outlast.core.events.checks import DamageReporter, EventChecker
from outlast.tools.alerts.deduplication import AlertMarkers
from outlast.tools.alerts.delivery import Outbox
from outlast.tools.alerts.rules import Alert, AlertRules
from outlast.utils.messages.log import STDERR, logger
from outlast.utils.messages.plain_text import single_line

SHUTDOWN_TIMEOUT_S = 15
"""The time limit for the final alerts after the launcher exits cleanly."""
ORPHAN_TIMEOUT_S = 300
"""The time limit for the final alerts after the launcher was killed, when no process is waiting for them."""
POLL_INTERVAL_S = 1.0
"""The interval at which the event files are polled."""
MAX_CLOCK_SKEW_S = 60.0
"""The tolerated difference between the clocks of different hosts."""
MAX_TEXT_CHARS = 3000
"""The length at which an alert's description is cut, so that services and commands accept it."""


class LaunchTail:
    """Follows the events of all of a program's trainings, each of which has its own directory.

    Args:
        run_dir: The directory of the first training, which also has the launcher's events.
        began: The Unix time at which the launch started. Files that were last written before it are skipped.
    """

    def __init__(self, run_dir: Path, began: float) -> None:
        self._run_dir = run_dir
        self._began = began
        self._tails = [self._open(run_dir)]

    def stream(self) -> Iterator[kinds.Event]:
        """Return the events since the last call, in time order. Each gets the number of its directory as `training`."""
        while (directory := Path(training_location(self._run_dir, len(self._tails) + 1))).is_dir():
            self._tails.append(self._open(directory))
        return heapq.merge(*map(self._events_of, range(1, len(self._tails) + 1)), key=lambda event: event["t"])

    def _events_of(self, training: int) -> Iterator[kinds.Event]:
        return (cast("kinds.Event", event | {"training": training}) for event in self._tails[training - 1].stream())

    def _open(self, directory: Path) -> EventTail:
        on_damaged = DamageReporter(lambda line: logger.warning(line, extra=STDERR))  # the launcher tells the console
        tail = EventTail(directory, on_damaged=on_damaged, check=EventChecker().check)
        for file in event_files(directory):
            if file.stat().st_mtime < self._began - MAX_CLOCK_SKEW_S:
                tail.mark_finished(file.stem)
        return tail


def main() -> None:
    """Follow the run's events and send alerts until the launcher exits."""
    stdin = io.FileIO(0)  # unbuffered, so that `select` sees the input after the first line
    settings = json.loads(stdin.readline())
    run_dir = Path(settings["run_dir"])
    began = settings["began"]
    outbox = Outbox(settings["to"])
    rules = AlertRules(settings["no_step_s"], settings["save_every"], began, str(run_dir))
    tail = LaunchTail(run_dir, began)
    markers = AlertMarkers(run_dir)
    shutdown_message = b""
    ended = False
    while not ended:
        if select.select([stdin], [], [], POLL_INTERVAL_S)[0]:
            data = stdin.read(64)
            ended = not data
            shutdown_message = shutdown_message + data
        if ended:
            signal.alarm(SHUTDOWN_TIMEOUT_S if shutdown_message else ORPHAN_TIMEOUT_S)
        messages: list[Alert] = []
        for event in tail.stream():
            if event["t"] >= began:
                messages += rules.on_event(event)
            else:
                rules.on_past_event(event)
        messages += [] if ended else rules.on_tick(time.time())
        messages += [rules.on_launcher_killed()] if ended and not shutdown_message else []
        for message in messages:
            if markers.claim(message):
                outbox.put(as_json(run_dir, message))
        for line in outbox.flush(last=ended):
            print(line, flush=True)


def as_json(run_dir: Path, message: Alert) -> dict[str, Any]:
    """Return an alert's JSON payload for webhooks and commands. Chat services display its `text`."""
    host, name, path, text = map(single_line, (socket.gethostname(), run_dir.name, str(run_dir), message.text))
    text = text if len(text) <= MAX_TEXT_CHARS else f"{text[:MAX_TEXT_CHARS]}…"
    fields = {"cause": message.cause, "needs_you": message.needs_you, "run": name, "run_dir": path}
    return {"text": f"{name}: {text} ({host}:{path})", **fields, "host": host}


if __name__ == "__main__":
    main()
