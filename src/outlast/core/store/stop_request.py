"""The record by which `outlast stop` ends a run's launches, and keeps later ones from training. Imports no torch.

STORE/stop.json    or in the run directory, without a store: when the stop was requested
"""

import contextlib
import json
import shlex
import time
from dataclasses import dataclass

from outlast.core.events import MAX_TIME
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.utils.files import bounded_json
from outlast.utils.messages.formatting import format_time

NAME = "stop.json"
_MAX_BYTES = 4096


@dataclass(frozen=True)
class StopRequest:
    """A stop that is in force.

    Attributes:
        location: The store or run directory that has the record.
        time_s: The Unix time of the request, or 0 if the record is damaged.
    """

    location: str
    time_s: float

    def __str__(self) -> str:
        when = f" at {format_time(self.time_s)}" if self.time_s else ""
        return f"`outlast stop` was run{when}; to let launches train again: {lift_command(self.location)}"


def lift_command(location: str) -> str:
    """Return the command that withdraws a stop."""
    return f"outlast stop {shlex.quote(location)} --lift"


def read_stop_request(location: str) -> StopRequest | None:
    """Return the stop that is in force in a store or run directory, if any. The driver's errors propagate."""
    try:
        data = RemoteFS(location).read(NAME, _MAX_BYTES)
    except FileNotFoundError:
        return None
    with contextlib.suppress(ValueError, KeyError, TypeError):
        if 0 < (time_s := bounded_json.loads(data)["time_s"]) < MAX_TIME:
            return StopRequest(location, time_s)
    return StopRequest(location, 0.0)


def request_stop(location: str) -> None:
    """Record a stop. The driver's errors propagate."""
    RemoteFS(location).publish(NAME, json.dumps({"time_s": time.time()}).encode())


def lift_stop(location: str) -> None:
    """Withdraw a stop, if there is one. The driver's errors propagate."""
    RemoteFS(location).remove(NAME)
