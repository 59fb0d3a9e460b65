"""Lets a rank ask its launcher to start the script again, because it can't run as `python` would in this process.

That is so if the script sets environment variables before it imports torch, which the fork server has long imported,
or if the rank has changed the run's `ScriptStart`. Like a secret's announcement, a request is a line on the rank's
output pipe that the launcher neither shows nor stores. It isn't a file, because the variables may be secrets.
"""

import contextlib
import json
import os
import time
from collections.abc import Iterator, Mapping
from typing import NoReturn

from outlast.errors import EXIT_FAILED, report_exit

Variables = dict[str, str | None]
"""The environment variables that a script has changed. None stands for one that it has removed."""

PRELOAD_VARIABLES = "OUTLAST_PRELOAD_VARIABLES"
"""Environment variable that gives a fork server the `Variables` with which to import its modules, as JSON."""
PRELOAD_DEFAULTS = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""The variables with which a fork server always imports its modules, unless the user has set them.

Many libraries call `torch.cuda.is_available()` on import. Through NVML, that leaves the driver uninitialized.
"""
MAX_VARIABLE_CHARS = 2000
"""Limit on a variable's name and value together. The launcher would split a much longer line, and show its end."""
RESTART_WAIT_S = 60.0
"""How long a rank waits for its launcher to end it."""
_REQUEST = "\0outlast-start-again:"


class _Rank:
    """What this process knows as a rank. The fork server sets it."""

    output_fd = -1
    has_script_variables = False


def connect(output_fd: int) -> None:
    """Make this rank send its requests on a pipe to the launcher."""
    _Rank.output_fd = output_fd


def has_script_variables() -> bool:
    """Return whether this rank's fork server has imported torch with the variables of an earlier request."""
    return _Rank.has_script_variables


@contextlib.contextmanager
def script_variables() -> Iterator[None]:
    """Context manager for the fork server's imports, in which the environment has the script's changes.

    They aren't in the environment with which the interpreter starts, because a script's `PYTHONPATH` or
    `LD_LIBRARY_PATH` doesn't affect its own process. They are undone, because the script makes them again.
    """
    changes: Variables = json.loads(os.environ.pop(PRELOAD_VARIABLES, "{}"))
    _Rank.has_script_variables = bool(changes)
    original = {name: os.environ.get(name) for name in changes}
    if "," in (changes.get("CUDA_VISIBLE_DEVICES") or ""):  # the ranks choose among these GPUs before the script runs
        del original["CUDA_VISIBLE_DEVICES"]
    _assign(changes)
    try:
        yield
    finally:
        _assign(original)


def _assign(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def request_start(variables: Variables) -> NoReturn:
    """Ask the launcher to start the script again: with these variables or, if there are none, with the new record."""
    with open(_Rank.output_fd, "w", closefd=False) as pipe:
        for item in variables.items():
            pipe.write(f"{_REQUEST}{json.dumps(item).encode().hex()}\n")
        pipe.write(f"{_REQUEST}\n")
    wait_for_restart()


def wait_for_restart() -> NoReturn:
    """Wait until the launcher kills this process. An exit would count as a failure."""
    time.sleep(RESTART_WAIT_S)
    report_exit("the launcher hasn't started the script again")
    os._exit(EXIT_FAILED)


class RequestReader:
    """Finds a request in a rank's output.

    Attributes:
        request: The variables of the request, once all of it has arrived.
    """

    def __init__(self) -> None:
        self.request: Variables | None = None
        self._variables: Variables = {}

    def take_requests(self, lines: list[str]) -> list[str]:
        """Take note of a request in a rank's output, and return the output without it."""
        remaining: list[str] = []
        for line in lines:
            text, marker, digits = line.partition(_REQUEST)  # the script may have left a line unfinished
            if digits:
                with contextlib.suppress(ValueError):  # another thread's output has interrupted the line
                    name, value = json.loads(bytes.fromhex(digits))
                    self._variables[name] = value
            elif marker:
                self.request = self._variables
            if text or not marker:
                remaining.append(text)
        return remaining
