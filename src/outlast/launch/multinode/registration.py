"""Registration with a standalone lighthouse (`--lighthouse`), which assigns each launcher its group numbers.

gRPC is imported only on first use.
"""

import json
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from outlast.config import job_token
from outlast.errors import ConfigError, UnavailableError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.messages.log import logger

NUMBERS_FILE = "numbers.json"
"""File in the run directory that lets a restarted launcher keep its group numbers."""
RETRY_INTERVAL_S = 0.5
"""Interval between attempts to reach the lighthouse."""
RESPONSE_TIMEOUT_S = 5.0
"""The maximum wait for a response from the lighthouse, in seconds."""


@dataclass(frozen=True)
class Registration:
    """This launcher's registration with the lighthouse.

    Attributes:
        name: The launcher's unique name.
        first: Number of its first group.
        token: The job's secret, or empty if there is none.
    """

    name: str
    first: int
    token: str


def register(url: str, run_dir: Path, timeout_s: float) -> Registration:
    """Wait for the lighthouse and obtain a block of group numbers from it.

    Args:
        url: The lighthouse's URL.
        run_dir: This host's run directory.
        timeout_s: How long to wait for the lighthouse.

    Raises:
        ConfigError: The lighthouse rejects this launcher, or doesn't support registration.
        UnavailableError: No lighthouse responded in time.
    """
    from outlast.core.replication.lighthouse.client import LighthouseClient, LighthouseError, UnknownCallError

    name = secrets.token_hex(8)
    previous_first = -1
    token = job_token()
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = bounded_json.load(run_dir / NUMBERS_FILE)
        name, previous_first = str(stored["launch"]), int(stored["first"])
    client = LighthouseClient(url, token)
    deadline = time.monotonic() + timeout_s
    logged = False
    while True:
        try:
            client.check(RESPONSE_TIMEOUT_S)
            first = client.reserve_ids(name, previous_first, RESPONSE_TIMEOUT_S)
            break
        except UnknownCallError:
            raise ConfigError(
                f"the lighthouse at {url} does not assign group numbers: run `outlast lighthouse` of this version"
            ) from None
        except LighthouseError as e:
            if time.monotonic() > deadline:
                raise UnavailableError(
                    f"no lighthouse at {url} after {timeout_s:g} s ({e}): start one with `outlast lighthouse`"
                ) from None
            if not logged:
                logger.info(f"outlast launch: waiting for the lighthouse at {url}: {e}")
            logged = True
        time.sleep(RETRY_INTERVAL_S)
    client.close()
    write_atomic(run_dir / NUMBERS_FILE, json.dumps({"launch": name, "first": first}) + "\n")
    return Registration(name, first, token)
