"""A launch's log, which `outlast logs` shows: the output of all its ranks, and the launcher's messages.

    RUN/logs/launch.ID.log              one line for each line of output: `TIME HOST PROCESS TEXT`
    STORE/logs/launch.ID.00000000.log   the chunk of that file that starts at this byte offset

Chunks are cut as those of an event log are; see `outlast.core.store.event_sync`.
"""

import contextlib
import re
import socket
import threading
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.event_sync import chunk_ranges
from outlast.utils.messages.credentials import redact_output, remember_process

DIRECTORY = "logs"
LAUNCHER = "launcher"
"""The `process` of the launcher's own messages."""
POOL = "pool"
"""The `process` of its lines about hosts that come and go, which every host of a pool writes."""
FILE = re.compile(rf"{DIRECTORY}/(launch\.[0-9a-f]{{8}})(?:\.(\d{{8,}}))?\.log")
"""Matches a log or a chunk, and captures the launch and the chunk's offset."""
_LINE = re.compile(r"(\d{4}-\d\d-\d\dT[\d:.]+\+00:00) (\S+) (\S+) (.*)", re.DOTALL)


class LogLine(NamedTuple):
    """One line of output, with the time in ISO 8601. The process is a rank such as `g0.1`, `LAUNCHER` or `POOL`."""

    time: str
    host: str
    process: str
    text: str


def parse_lines(data: bytes) -> list[LogLine]:
    """Return the complete lines in a part of a log."""
    matches = map(_LINE.fullmatch, data.decode(errors="replace").split("\n")[:-1])
    return [LogLine(*match.groups()) for match in matches if match]


class LaunchLog:
    """Writes and uploads the log of one launch. Thread-safe.

    Args:
        run_dir: The run directory.
        launch: The name of the launcher's event log, such as `launch.9c01d2e4`.
    """

    def __init__(self, run_dir: Path, launch: str) -> None:
        remember_process()
        self._launch = launch
        self._file = run_dir / DIRECTORY / f"{launch}.log"
        self._host = "-".join(socket.gethostname().split()) or "-"
        self._uploading = threading.Lock()
        self._uploaded_ends: dict[int, int] = {}
        """The offset up to which each chunk is stored, by the offset at which it starts."""

    def append(self, process: str, lines: Iterable[str]) -> None:
        """Add lines that a process has printed. A full disk loses them."""
        prefix = f"{datetime.now(UTC).isoformat(timespec='milliseconds')} {self._host} {process}"
        text = "".join(f"{prefix} {line}\n" for line in redact_output("\n".join(lines)).split("\n"))
        with contextlib.suppress(OSError), self._file.open("ab") as file:
            file.write(text.encode(errors="backslashreplace"))

    def upload(self, store: str) -> None:
        """Upload what a store lacks, newest first, since the end explains a failure. The driver's errors propagate."""
        with self._uploading, contextlib.suppress(FileNotFoundError), self._file.open("rb") as file:
            for start, end in reversed([*chunk_ranges(self._file)]):
                if self._uploaded_ends.get(start) != end:
                    file.seek(start)
                    RemoteFS(store).publish(f"{DIRECTORY}/{self._launch}.{start:08}.log", file.read(end - start))
                    self._uploaded_ends[start] = end
