"""Immutable, verified objects in the bucket through which semi-synchronous groups exchange their rounds.

A *part* is raw bytes. A *message* is JSON that names parts with their sizes and SHA-256 hashes, and carries an HMAC of
its name and content under the job's token. So an object that was truncated, extended, altered or renamed is rejected.
Nothing is encrypted: that is left to the store's HTTPS and access control.
"""

import hashlib
import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from outlast.core.replication.transport.errors import TransportError
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, is_permanent, rejects_credentials
from outlast.core.store.client.retries import backoff, retry
from outlast.core.store.signed_json import SignatureError, sign, verify
from outlast.errors import ConfigError
from outlast.utils.background import run_cancellable

ROOT = "rounds"
"""The directory of the bucket that holds all these objects."""
PART_BYTES = 4 << 20
"""The size of a part, which is small enough that a slow link shows progress."""
MAX_MESSAGE_BYTES = 64 << 20
MIN_PAUSE_S = 0.02
MAX_PAUSE_S = 1.0
SILENCE_S = 30.0
"""A request that takes this long, plus the time of its bytes at `MIN_BYTES_PER_S`, is reported as an outage."""
MIN_BYTES_PER_S = 20_000
_RENEW = "; renew them in their file, or restart this site if they are in its environment"

Check = Callable[[], None]
"""Called several times per second during an operation. It abandons the operation by raising `TransportError`."""


class RejectedObjectError(TransportError):
    """An object in the bucket is not what its writer uploaded."""


class Part(NamedTuple):
    """A reference to raw bytes in the bucket."""

    name: str
    size: int
    sha256: str


def pause(waited_s: float, check: Check) -> None:
    """Sleep between two requests, for a tenth of the time waited so far. That bounds both the delay and the cost."""
    _sleep(min(max(waited_s / 10, MIN_PAUSE_S), MAX_PAUSE_S), check)


def _sleep(seconds: float, check: Check) -> None:
    until = time.monotonic() + seconds
    while (left_s := until - time.monotonic()) > 0:
        check()
        time.sleep(min(left_s, 0.1))


class BucketStore:
    """Reads and writes the objects under `ROOT`, and retries while the store is unavailable. Thread-safe.

    Args:
        address: The bucket: an fsspec URL or a directory.
        token: The job's token.
        outage_s: How long one operation is retried before it raises `TransportError`.
        on_outage: Called with the problem when an outage begins, and with "" when it ends.

    Attributes:
        failed_at: When a request last failed, on the monotonic clock.
    """

    def __init__(self, address: str, token: str, outage_s: float, on_outage: Callable[[str], None]) -> None:
        self._fs = RemoteFS(address)
        self._token = token
        self._outage_s = outage_s
        self._on_outage = on_outage
        self._lock = threading.Lock()
        self._sent = self._received = 0
        self._is_down = False
        self._failing = set[object]()
        """The requests that are overdue or being retried."""
        self.failed_at = -float("inf")

    def check_access(self, name: str) -> None:
        """Write, list and delete a test object. An outage is not an error, because training waits for its end.

        Raises:
            ConfigError: The bucket is missing, or access is denied.
        """
        directory = f"{ROOT}/access.{name}"
        try:
            self._fs.publish(f"{directory}/test", b"")
            self._fs.files(directory)
            self._fs.remove(f"{directory}/test")
        except Exception as e:  # each driver has its own types
            if is_permanent(e) or isinstance(e, NotADirectoryError | FileExistsError):
                raise ConfigError(
                    f'fault_tolerance.bucket = "{self._fs.address}" can\'t be used: {describe_error(e)}; expected an '
                    "existing bucket, and credentials that may read, write, list and delete"
                ) from None

    def traffic(self) -> tuple[int, int]:
        """Return the bytes of the objects that were uploaded and downloaded so far."""
        return self._sent, self._received

    def put_part(self, directory: str, data: bytes, check: Check) -> Part:
        """Upload raw bytes under a name that is derived from them."""
        part = part_in(directory, data)
        self._put(part.name, data, check)
        return part

    def get_part(self, part: Part, check: Check) -> bytes:
        """Download raw bytes. No more than the expected size, plus one byte, is read.

        Raises:
            FileNotFoundError: The part doesn't exist.
            RejectedObjectError: Its size or hash is wrong.
        """
        data = self._get(part.name, part.size + 1, check)
        if len(data) != part.size:
            found = "more" if len(data) > part.size else f"{len(data):,}"
            raise RejectedObjectError(f"rejected {ROOT}/{part.name}: expected {part.size:,} bytes, found {found}")
        if hashlib.sha256(data).hexdigest() != part.sha256:
            raise RejectedObjectError(f"rejected {ROOT}/{part.name}: its SHA-256 isn't the one that its writer stated")
        return data

    def put_message(self, name: str, value: Any, check: Check) -> None:
        """Upload a JSON value. Nothing else may ever be written under its name."""
        self._put(name, sign(self._token, name, value), check)

    def create_message(self, name: str, value: Any, check: Check, wait_s: float = 0.0) -> None:
        """Upload a JSON value, unless another group uploads its own under that name within `wait_s` seconds."""
        began_at = time.monotonic()
        while (waited_s := time.monotonic() - began_at) < wait_s:
            pause(10 * waited_s, check)
            with suppress(FileNotFoundError):
                self._get(name, 1, check)
                return
        data = sign(self._token, name, value)
        if self._retrying(lambda: self._fs.create(f"{ROOT}/{name}", data), check):
            self._count(len(data), 0)

    def get_message(self, name: str, check: Check) -> Any:
        """Download a JSON value.

        Raises:
            FileNotFoundError: The message doesn't exist.
            RejectedObjectError: Its signature is wrong.
        """
        try:
            return verify(self._token, name, self._get(name, MAX_MESSAGE_BYTES, check))
        except SignatureError as e:
            raise RejectedObjectError(f"rejected {ROOT}/{name}: {e}") from None

    def names(self, directory: str, check: Check) -> set[str]:
        """Return the names of all objects below a directory."""
        found = self._retrying(lambda: self._fs.files(f"{ROOT}/{directory}"), check)
        return {name.removeprefix(f"{ROOT}/") for name in found}

    def remove(self, name: str, check: Check) -> None:
        """Delete an object, if it exists."""
        self._retrying(lambda: self._fs.remove(f"{ROOT}/{name}"), check)

    def _put(self, name: str, data: bytes, check: Check) -> None:
        self._retrying(lambda: self._fs.publish(f"{ROOT}/{name}", data), check, len(data))
        self._count(len(data), 0)

    def _get(self, name: str, max_bytes: int, check: Check) -> bytes:
        def read() -> bytes | None:
            try:
                return self._fs.read(f"{ROOT}/{name}", max_bytes)
            except FileNotFoundError:
                return None

        if (data := self._retrying(read, check, min(max_bytes, PART_BYTES))) is None:
            raise FileNotFoundError(f"{ROOT}/{name} is missing from the bucket")
        self._count(0, len(data))
        return data

    def _count(self, sent: int, received: int) -> None:
        with self._lock:
            self._sent = self._sent + sent
            self._received = self._received + received

    def _retrying[T](self, request: Callable[[], T], check: Check, num_bytes: int = 0) -> T:
        """Make a request that transfers about `num_bytes` until it succeeds.

        Raises:
            TransportError: It hasn't succeeded within `outage_s`, or `check` has raised that.
        """
        began_at = time.monotonic()
        problem = "no answer"

        def check_all() -> None:
            check()
            if (waited_s := time.monotonic() - began_at) > SILENCE_S + num_bytes / MIN_BYTES_PER_S:
                self._report(request, f"no answer for {waited_s:.0f} s")
            if waited_s > self._outage_s:
                message = f"the bucket {self._fs.address} has been unavailable for {self._outage_s:g} s: {problem}"
                raise TransportError(message, unreachable={"bucket": problem})

        def on_failure(error: Exception, delay_s: float) -> None:
            nonlocal problem
            if isinstance(error, TransportError):
                raise error
            problem = describe_error(error) + _RENEW * rejects_credentials(error)
            self.failed_at = time.monotonic()
            self._report(request, problem)

        try:
            result = retry(
                lambda: run_cancellable(request, check_all, "bucket"),
                backoff(math.inf, MIN_PAUSE_S, MAX_PAUSE_S),  # `check_all` has the limit
                on_failure,
                lambda delay_s: _sleep(delay_s, check_all),
            )
        finally:
            self._failing.discard(request)
        self._report(request, "")
        return result

    def _report(self, request: object, problem: str) -> None:
        """Record a request's problem, or "" for success. An outage lasts until one succeeds while none is failing."""
        with self._lock:
            if problem:
                self._failing.add(request)
            if self._is_down != bool(self._failing):
                self._is_down = not self._is_down
                self._on_outage(problem)


def part_in(directory: str, data: bytes | memoryview) -> Part:
    """Return the reference to raw bytes once they are uploaded to a directory."""
    sha256 = hashlib.sha256(data).hexdigest()
    return Part(f"{directory}/{sha256[:20]}", len(data), sha256)
