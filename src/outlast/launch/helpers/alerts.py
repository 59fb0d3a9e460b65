"""The launcher's handle on the subprocess that sends alerts. A failure of that subprocess never ends the launch."""

import contextlib
import importlib.util
import json
import os
import shlex
import shutil
import time
from dataclasses import asdict
from pathlib import Path
from subprocess import PIPE, Popen, TimeoutExpired

from outlast.config import Alerts, is_address
from outlast.errors import ConfigError
from outlast.launch.console.output_lines import LineSplitter
from outlast.launch.event_loop import EventLoop
from outlast.utils.messages.credentials import remember_address
from outlast.utils.processes.helper_process import start_helper

SHUTDOWN_TIMEOUT_S = 20.0
"""Maximum wait for the final alerts at shutdown."""


def resolve_destinations(alerts: Alerts) -> Alerts:
    """Return `alerts` with each `$NAME` destination replaced by the value of that environment variable.

    Raises:
        ConfigError: A variable is unset, a destination is neither a URL nor a command, or its scheme needs apprise.
    """
    to: list[str] = []
    for number, entry in enumerate(alerts.to, 1):
        name = entry.removeprefix("$")
        if name != entry and not os.environ.get(name):
            raise ConfigError(f"alerts.to refers to {entry}, but {name} is not set: set it, or remove the entry")
        to.append(os.environ[name] if name != entry else entry)
        # Don't echo the entry: it may be a mistyped URL that contains a secret.
        if not is_address(to[-1]) and not _is_command(to[-1]):
            raise ConfigError(
                f"alerts.to: entry {number} is neither a URL (https://…) nor an executable command: fix or remove it"
            )
        if is_address(to[-1]):
            remember_address(to[-1])
        scheme = to[-1].partition("://")[0] if is_address(to[-1]) else "http"
        if scheme not in ("http", "https") and importlib.util.find_spec("apprise") is None:
            raise ConfigError(f"alerts.to has a {scheme}:// address, which requires Apprise: pip install apprise")
    return Alerts(tuple(to), alerts.no_step_s)


def _is_command(text: str) -> bool:
    try:
        words = shlex.split(text)
    except ValueError:  # unbalanced quotes
        return False
    return bool(words) and shutil.which(words[0]) is not None


def send_past_alerts(alerts: Alerts, run_dir: Path, began: float) -> None:
    """Send the alerts for the events of a launch that has ended, and had begun at a Unix time."""
    if not alerts.to:
        return
    with start_helper("outlast.tools.alerts.process", stdin=PIPE, stdout=None, stderr=None) as process:
        try:
            process.communicate(_settings_line(alerts, run_dir, began, 0) + b"over\n", timeout=SHUTDOWN_TIMEOUT_S)
        except TimeoutExpired:
            process.kill()


def _settings_line(alerts: Alerts, run_dir: Path, began: float, save_every: int) -> bytes:
    return json.dumps(dict(asdict(alerts), run_dir=str(run_dir), began=began, save_every=save_every)).encode() + b"\n"


class AlertProcess:
    """Runs the alert subprocess, if any destination is configured, and prints its output.

    Args:
        loop: The launcher's event loop.
        alerts: Settings from `resolve_destinations`.
        save_every: Steps between checkpoints, or 0 if unknown.
    """

    def __init__(self, loop: EventLoop, alerts: Alerts, save_every: int) -> None:
        self._loop = loop
        self._alerts = alerts
        self._save_every = save_every
        self._process: Popen[bytes] | None = None
        self._lines = LineSplitter()

    def start(self) -> None:
        """Start the subprocess that sends alerts, if any destination is configured."""
        if not self._alerts.to:
            return
        run_dir = self._loop.run_dir
        settings = _settings_line(self._alerts, run_dir, time.time(), self._save_every)
        try:
            with (run_dir / "logs" / "alerts.log").open("ab") as log:
                self._process = start_helper("outlast.tools.alerts.process", stdin=PIPE, stdout=PIPE, stderr=log)
            assert self._process.stdin and self._process.stdout
            self._process.stdin.write(settings)
            self._process.stdin.flush()
            self._loop.watch(self._process.stdout.fileno(), self._read_output)
        except OSError as e:
            self._loop.log(f"alerts are disabled because their process failed to start: {e.strerror or e}")

    def _read_output(self) -> None:
        assert self._process and self._process.stdout
        data = os.read(self._process.stdout.fileno(), 1 << 16)
        for line in self._lines.feed(data):
            self._loop.log(line)
        if not data:
            self._loop.unwatch(self._process.stdout.fileno())

    def close(self) -> None:
        """Wait for the alert subprocess to send its final alerts and exit."""
        if not (process := self._process):
            return
        assert process.stdout
        self._loop.unwatch(process.stdout.fileno())
        output = b""
        try:
            output, _ = process.communicate(b"over\n", timeout=SHUTDOWN_TIMEOUT_S)
        except TimeoutExpired:
            process.kill()
            with contextlib.suppress(ValueError):
                output, _ = process.communicate()
        for line in self._lines.feed(output):
            self._loop.log(line)
        self._process = None
