"""Errors that a user can cause, and the exit codes shared by all commands.

Imports no third-party package.
"""

import contextlib
import errno
import json
import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.credentials import redact_message
from outlast.utils.messages.plain_text import escape_controls

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_REFUSED = 2
"""Invalid input: a config, corpus, address or incompatible peer. Waiting won't help, so schedulers don't retry."""
EXIT_UNSAVED = 3
"""The run directory can't be written, or not in time. Steps since the last checkpoint are lost."""
EXIT_FAILED_AFTER_TRAINING = 4
"""Training finished, but the code after the program's training loop failed."""
EXIT_CORRUPTION = 5
"""Silent data corruption was detected on this host."""
EXIT_HALTED = 6
"""Stopped by `outlast stop`. No committed step is lost, and schedulers don't restart the launch."""
EXIT_STOPPED = 143
"""Stopped by SIGTERM or Ctrl-C. No committed step is lost."""
PEER_FAILED = "another rank of this group exited or hangs"
"""Begins the error of a rank that has failed only because of another, and so isn't its group's root cause."""
DIVERGED = "training has diverged"
"""Begins the error of a script whose weights aren't finite."""
_TEMPORARY_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EADDRINUSE, errno.EIO, errno.ESTALE)


class UserError(Exception):
    """An error that the user can fix. The message states what was found, what was expected and what to do.

    If it is raised while handling a failure that may pass, such as a full disk or a timeout, it has `EXIT_FAILED`.
    """

    exit_code = EXIT_REFUSED

    def __init__(self, *args: object) -> None:
        super().__init__(*args)
        if self.exit_code == EXIT_REFUSED and _is_temporary(sys.exception()):
            self.exit_code = EXIT_FAILED

    def __str__(self) -> str:
        return " ".join(super().__str__().split("\n"))  # one line, even if it quotes the user's text


class ConfigError(UserError):
    """The config is invalid."""


class UnavailableError(ConfigError):
    """A service that the config names doesn't answer, or a port or directory is in use. A later attempt may work."""

    exit_code = EXIT_FAILED


class DataError(UserError):
    """A corpus, token store or tokenizer is unusable."""


class StorageError(UserError):
    """The run directory can't be written or read. Treated as transient: the launcher restarts the group."""

    exit_code = EXIT_FAILED


class WeightsLostError(UserError):
    """A script's run has finished without a checkpoint, so a restart can't run the code after its training loop."""

    exit_code = EXIT_FAILED_AFTER_TRAINING


class UnsavedError(StorageError):
    """Checkpoints or events can't be written. Restarting won't help until the storage problem is fixed."""

    exit_code = EXIT_UNSAVED


class StoppedError(UserError):
    """The run was asked to stop before training began."""

    exit_code = EXIT_STOPPED


class HaltedError(UserError):
    """A launch has found that `outlast stop` is in force."""

    exit_code = EXIT_HALTED


class HurriedError(UserError):
    """Ctrl-C was pressed again before the graceful shutdown finished."""

    exit_code = EXIT_STOPPED

    def __init__(self, step: int, saved: int) -> None:
        lost = step > saved
        consequence = "; steps since the last checkpoint are lost" if lost else ""
        super().__init__(f"interrupted again during shutdown{consequence}")
        if lost:
            self.exit_code = EXIT_UNSAVED


def _is_temporary(error: BaseException | None) -> bool:
    if isinstance(error, UserError):
        return error.exit_code == EXIT_FAILED
    is_unavailable = isinstance(error, ConnectionError | TimeoutError | BlockingIOError | MemoryError)
    return is_unavailable or (isinstance(error, OSError) and error.errno in _TEMPORARY_ERRNOS)


def os_error_message(error: OSError) -> str:
    """Return the system's message for a socket error, without the text that asyncio wraps around it."""
    number = error.errno or 0
    return os.strerror(number) if number > 0 else error.strerror or str(error)


def error_line(message: str) -> str:
    """Return an error message with the prefix `outlast: `, and with its control characters escaped.

    `outlast.run: no optimizer` becomes `outlast: no optimizer (in outlast.run)`.
    """
    if match := re.match(r"(outlast[ .]\w+): ", message):
        message = f"{message[match.end() :]} (in {match[1]})"
    return f"outlast: {escape_controls(message)}"


def report_exit(why: str, code: int = EXIT_FAILED) -> None:
    """Print the reason for this process's exit on stderr. Under torchrun, also write it to torchrun's error file."""
    why = redact_message(why)
    with own_writes():  # the program's output may be muted
        print(error_line(why), file=sys.stderr, flush=True)
    if file := os.environ.get("TORCHELASTIC_ERROR_FILE"):
        why = escape_controls(why)  # torchrun prints it
        text = {"message": why, "extraInfo": {"py_callstack": why, "timestamp": str(int(time.time())), "code": code}}
        with contextlib.suppress(OSError):  # the message is already on stderr
            write_atomic(Path(file), json.dumps({"message": text}))  # torchrun may stop this rank at any moment


def exit_for_error(error: UserError) -> SystemExit:
    """Report a user error, and return a SystemExit that ends the program without a traceback."""
    report_exit(str(error), error.exit_code)
    return SystemExit(error.exit_code)


@contextmanager
def exit_on_user_error() -> Iterator[None]:
    """Context manager and decorator that reports a `UserError`, and raises `SystemExit` in its place."""
    try:
        yield
    except UserError as e:
        raise exit_for_error(e) from None
