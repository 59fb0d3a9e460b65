"""Lets a rank tell its launcher the secrets that it finds in the script, so that the launcher removes them from logs.

Like a notice's announcement, each is a line on the rank's output pipe that the launcher neither shows nor stores.
"""

import contextlib
import os
import traceback
from functools import partial
from typing import Any

from outlast.utils.messages import credentials

_ANNOUNCEMENT = "\0outlast-secret:"


def announce_secrets(fd: int) -> None:
    """Announce this process's secrets on the pipe to its launcher, now and whenever another becomes known."""
    credentials.remember_process()
    for secret in credentials.known_secrets():
        _announce(fd, secret)
    credentials.on_new_secret.append(partial(_announce, fd))
    putenv = os.putenv

    # A script may print what it has just read from a `.env` file. An audit hook would slow down every `id()`.
    def remember_and_put(name: Any, value: Any, /) -> None:
        putenv(name, value)
        credentials.remember(f"${os.fsdecode(name)}", os.fsdecode(value))

    os.putenv = remember_and_put


def announce_variables(error: BaseException) -> None:
    """Announce the secrets in the variables of the code that has raised an error, whose message may quote them."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        with contextlib.suppress(Exception):  # `exec` accepts any mapping for the variables
            for name, value in [*frame.f_locals.items()]:
                if type(value) is str:
                    credentials.remember(name, value, is_initial=False)


def _announce(fd: int, secret: str) -> None:
    with contextlib.suppress(OSError):
        os.write(fd, f"{_ANNOUNCEMENT}{secret.encode(errors='surrogatepass').hex()}\n".encode())


def without_secrets(lines: list[str]) -> list[str]:
    """Take note of the announcements in a rank's output, and return the output without them and without secrets."""
    remaining: list[str] = []
    for line in lines:
        text, marker, digits = line.partition(_ANNOUNCEMENT)  # the script may have left a line unfinished
        with contextlib.suppress(ValueError):
            if len(secret := bytes.fromhex(digits).decode(errors="surrogatepass")) >= credentials.MIN_LENGTH:
                credentials.add_secret(secret)
        if text or not marker:
            remaining.append(text)
    return [*map(credentials.redact_output, remaining)]
