"""The small files through which launchers find each other: in a shared run directory, or in the checkpoint store."""

import contextlib
import os
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from outlast.config import job_token
from outlast.core.run_dir.run_lock import GONE_S
from outlast.core.store import signed_json
from outlast.core.store.client.remote_fs import RemoteFS, describe_error, is_permanent
from outlast.core.store.run_id import read_run_id, share_run_id
from outlast.errors import ConfigError
from outlast.utils.background import run_with_timeout
from outlast.utils.files import file_heartbeat
from outlast.utils.files.atomic_fs import PRIVATE, refresh, write_atomic
from outlast.utils.files.exclusive_creation import create_exclusive
from outlast.utils.files.owner_death import OwnerTimeout, is_dead

REQUEST_TIMEOUT_S = 15.0
"""Maximum wait for a request to a store, including the driver's retries."""
MIN_WRITE_INTERVAL_S = 1.0
"""GCS and R2 accept one write per second to an object."""
MAX_FILE_BYTES = 1 << 20


class SharedFiles(Protocol):
    """Text files that all launchers of a run can read and write. Methods raise `OSError` during an outage.

    Attributes:
        location: The directory or URL, for messages.
        heartbeat_s: How often a launcher touches the file with which it claims its group numbers.
        allows_partitions: Whether each side of a network partition may run a lighthouse.
        is_remote: Whether each request is slow and billed.
        run_id: Tells the run from others with the same token. Empty if the token is the run's own.
    """

    location: str
    heartbeat_s: float
    allows_partitions: bool
    is_remote: bool
    run_id: str

    def open(self) -> str:
        """Prepare the location, and return the job's token."""
        ...

    def read(self, name: str) -> str:
        """Return a file's current contents, or raise `FileNotFoundError`."""
        ...

    def create(self, name: str, text: str) -> bool:
        """Create a file atomically, and return False if it exists. Of concurrent callers, one succeeds."""
        ...

    def write(self, name: str, text: str) -> None:
        """Create or replace a file atomically."""
        ...

    def remove(self, name: str) -> None:
        """Delete a file."""
        ...

    def touch(self, name: str, text: str) -> None:
        """Show that the owner of a file with these contents is alive."""
        ...

    def touched_at(self, name: str) -> float | None:
        """Return when a file was last touched, by an unknown clock, or None if it doesn't exist."""
        ...

    def is_abandoned(self, name: str) -> bool:
        """Return whether a file that was touched every `heartbeat_s` has lost its owner. This may take seconds."""
        ...


class DirectoryFiles:
    """`SharedFiles` in `RUN/machines`. The file `token` has the job's secret.

    Neither file locks nor directory listings, which may be stale, are used. The file system only needs NFS's
    guarantees: exactly one of several hard links to the same name succeeds, renames are atomic, and reads have
    close-to-open consistency.
    """

    heartbeat_s = file_heartbeat.INTERVAL_S
    allows_partitions = True
    is_remote = False
    run_id = ""

    def __init__(self, run_dir: Path) -> None:
        self._dir = run_dir / "machines"
        self.location = str(self._dir)

    def is_in_use(self) -> bool:
        """Return whether hosts have met here before, so that later ones must come here too."""
        return (self._dir / "token").exists()

    def open(self) -> str:
        self.create("token", secrets.token_hex(16))
        return self.read("token")

    def read(self, name: str) -> str:
        refresh((self._dir / name).parent)  # a network file system revalidates its cache on open, but not on stat
        return (self._dir / name).read_text(encoding="utf-8")

    def create(self, name: str, text: str) -> bool:
        return create_exclusive(self._dir / name, text.encode(), mode=PRIVATE, needs_links=True, is_durable=False)

    def write(self, name: str, text: str) -> None:
        write_atomic(self._dir / name, text)

    def remove(self, name: str) -> None:
        (self._dir / name).unlink()

    def touch(self, name: str, text: str) -> None:
        os.utime(self._dir / name)

    def touched_at(self, name: str) -> float | None:
        return file_heartbeat.last_heartbeat(self._dir / name)

    def is_abandoned(self, name: str) -> bool:
        return bool(file_heartbeat.find_dead([self._dir / name], GONE_S))


class StoreFiles:
    """`SharedFiles` in `STORE/machines/ID`. Each is signed with `OUTLAST_TOKEN`, and has the time of its last write.

    Hosts that share no run directory can't agree on which of them has finished the run, so there is one lighthouse.
    The run's id in the path keeps a paused host of an earlier run away from these files.

    Args:
        store: The store's URL.
        run_dir: This host's run directory, which `open` gives the store's id.
    """

    heartbeat_s = 10.0
    allows_partitions = False
    is_remote = True

    def __init__(self, store: str, run_dir: Path) -> None:
        self._store = store.rstrip("/")
        self._run_dir = run_dir
        self._token = job_token()
        self.run_id = read_run_id(run_dir)
        self.location = f"{self._store}/machines"
        self._remote = RemoteFS(f"{self.location}/{self.run_id}")
        self.answered_at = 0.0
        """The monotonic time of the last request that succeeded."""
        self._touched_at: dict[str, float] = {}
        self._timer = file_heartbeat.SilenceTimer[str, float](lambda name: self._read(name)[1])

    def open(self) -> str:
        import fsspec.utils

        if not self._token:
            raise ConfigError(
                "OUTLAST_TOKEN is not set: hosts that find each other through checkpoint.store need it to admit each "
                "other; set the same secret on all hosts, or omit --with-others to train on one host at a time"
            )
        with contextlib.suppress(ImportError):  # which the request reports; on a busy host, this would use up its time
            fsspec.get_filesystem_class(fsspec.utils.get_protocol(self.location))
        try:
            is_supported = self._request(self._remote.has_conditional_writes)
        except OSError as e:
            if isinstance(e.__cause__, Exception) and is_permanent(e.__cause__):
                raise ConfigError(f"cannot write {self.location}: {e}; check the URL and credentials") from None
            raise
        if not is_supported:
            raise ConfigError(
                f"{self.location} has no conditional writes or atomic replacement, with which hosts elect the "
                "lighthouse: omit --with-others to train on one host at a time, or use an unmounted bucket on Amazon "
                "S3, Cloudflare R2, gs://, az:// or a current MinIO, or start `outlast lighthouse` and pass "
                "--lighthouse instead"
            )
        self.run_id = self._request(lambda: share_run_id(self._store, self._run_dir, is_only_store=True))
        self._remote = RemoteFS(f"{self.location}/{self.run_id}")
        with contextlib.suppress(FileNotFoundError):
            self.read("lighthouse")  # rejects another token before anything is written with it
        return self._token

    def read(self, name: str) -> str:
        return self._read(name)[0]

    def create(self, name: str, text: str) -> bool:
        return self._request(lambda: self._remote.create(name, self._sign(name, text)))

    def write(self, name: str, text: str) -> None:
        self._request(lambda: self._remote.publish(name, self._sign(name, text)))

    def remove(self, name: str) -> None:
        self._request(lambda: self._remote.remove(name))

    def touch(self, name: str, text: str) -> None:
        if time.monotonic() >= self._touched_at.get(name, 0.0) + MIN_WRITE_INTERVAL_S:
            self._touched_at[name] = time.monotonic()
            self.write(name, text)

    def touched_at(self, name: str) -> float | None:
        with contextlib.suppress(FileNotFoundError):
            return self._read(name)[1]
        return None

    def is_abandoned(self, name: str, min_silence_s: float = 0.0) -> bool:
        """Return whether a file's timestamp is old, and the calls of this method have seen it for `min_silence_s`.

        Without a silence, a wrong clock may give two launchers the same group numbers. That only makes their logs
        ambiguous.
        """
        now = time.time()
        silence = self._timer.measure(name)
        timeout = OwnerTimeout(silence=min_silence_s, age_s=GONE_S)
        return is_dead(timeout, silence=silence.duration, age_s=now - silence.heartbeat)

    def _sign(self, name: str, text: str) -> bytes:
        return signed_json.sign(self._token, f"machines/{name}", [text, time.time()])

    def _read(self, name: str) -> tuple[str, float]:
        data = self._request(lambda: self._remote.read(name, MAX_FILE_BYTES))
        try:
            return signed_json.verify(self._token, f"machines/{name}", data)
        except signed_json.SignatureError as e:
            raise ConfigError(
                f"{self.location}/{name} can't be verified: {e}; set the run's token, or stop all hosts and delete "
                f"{self.location}"
            ) from None

    def _request[T](self, call: Callable[[], T]) -> T:
        try:
            result = run_with_timeout(call, REQUEST_TIMEOUT_S, f"no answer in {REQUEST_TIMEOUT_S:g} s")
            self.answered_at = time.monotonic()
            return result
        except ConfigError:
            raise
        except Exception as e:  # each driver has its own types
            raise (FileNotFoundError if isinstance(e, FileNotFoundError) else OSError)(describe_error(e)) from e
