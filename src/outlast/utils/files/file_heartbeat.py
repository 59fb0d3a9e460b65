"""Liveness of processes that share a directory, possibly from several hosts. Imports no torch.

Each process locks its own file and updates the file's modification time every second. This module gathers that
evidence for `outlast.utils.files.owner_death`.

A held lock proves that the process is alive. A free lock proves that it is dead only within one *lock domain*: one
mount of the file system on one kernel. Lustre's `localflock`, NFS's `nolock` and most FUSE drivers keep locks local to
the mount. From anywhere else, only the heartbeat counts.

Timestamps come from the file server's clock on NFS, but from the writer's on Lustre and CephFS. An old timestamp
therefore never proves death: the observer always watches the file for a change first.
"""

import contextlib
import errno
import hashlib
import os
import secrets
import signal
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path

from outlast.utils.files.owner_death import OwnerTimeout, Silence, is_dead

INTERVAL_S = 1.0
"""Seconds between updates of a heartbeat file's modification time."""
MIN_SILENCE_S = 5.0
"""Minimum number of seconds that a heartbeat file must be seen unchanged before its process can count as dead."""
_POLL_S = 0.1
_MAX_OBSERVED = 4096


def boot_id() -> str:
    """Return the id of the running kernel, which all its containers share, or "" if it is unavailable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return ""


def lock_domain(directory: Path) -> str:
    """Return an id of this kernel and a directory's mount. Processes with equal ids see each other's locks there."""
    kernel = boot_id() or secrets.token_hex(8)
    return hashlib.sha256(f"{kernel} {directory.stat().st_dev}".encode()).hexdigest()[:12]


class Heartbeat:
    """Context manager that touches a file periodically from a thread, to show that this process is alive.

    It can be restarted after a stop.

    Args:
        file: The file to touch. It is never opened, because closing it would release this process's POSIX locks.
        on_missing: Called from the thread whenever the file does not exist.
    """

    def __init__(self, file: Path, on_missing: Callable[[], None] = lambda: None) -> None:
        self._file = file.absolute()
        self._on_missing = on_missing
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Start the thread that touches the heartbeat file, unless it is running."""
        if self._thread is None:
            self._stopped.clear()
            self._thread = threading.Thread(target=self._run, name="folder heartbeat", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Stop the heartbeat thread and wait for it, so that the process can fork safely."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(MIN_SILENCE_S)
            self._thread = None

    def __enter__(self) -> None:
        self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _run(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # leave them to the thread that waits for them
        while not self._stopped.wait(INTERVAL_S):
            with contextlib.suppress(OSError):  # the file system may be unavailable for a moment
                try:
                    os.utime(self._file)
                except OSError:
                    if last_heartbeat(self._file) is None:
                        self._on_missing()


def last_heartbeat(file: Path) -> float | None:
    """Return a file's modification time, or None if it does not exist. Opening it bypasses NFS's attribute cache."""
    try:
        with file.open("rb") as opened:
            return os.fstat(opened.fileno()).st_mtime
    except PermissionError:
        return file.stat().st_mtime
    except OSError as e:
        if e.errno in (errno.ENOENT, errno.ESTALE):
            return None
        raise


class SilenceTimer[File, T]:
    """Times the silence of heartbeat files over several calls, without waiting.

    Args:
        read: Returns a file's last heartbeat.
    """

    def __init__(self, read: Callable[[File], T]) -> None:
        self._read = read
        self._first_seen: dict[File, tuple[T, float]] = {}
        """For each file, its last heartbeat and the monotonic time at which this timer first saw that value."""

    def measure(self, file: File) -> Silence[T]:
        """Read a file's heartbeat, and return it with the seconds since this timer first saw it.

        The first read and this one don't count, because a slow read may return what was true at any moment of it.
        """
        started = time.monotonic()
        heartbeat = self._read(file)
        if file in self._first_seen:
            previous, seen_at = self._first_seen[file]
            if heartbeat == previous:
                return Silence(heartbeat, max(0.0, started - seen_at))
        if len(self._first_seen) >= _MAX_OBSERVED:
            self._first_seen.clear()  # only delays a verdict
        self._first_seen[file] = heartbeat, time.monotonic()
        return Silence(heartbeat)


_timer = SilenceTimer(last_heartbeat)


def observed_silence_s(file: Path) -> float:
    """Return the seconds since this process first saw a heartbeat file's current timestamp. Does not block."""
    return _timer.measure(file).duration


def apparent_age_s(file: Path) -> float:
    """Return the time since a file's last heartbeat according to timestamps, or 0 if it does not exist.

    The value is off by the difference between two hosts' clocks on some file systems, and can be negative.
    """
    heartbeat = last_heartbeat(file)
    now = time.time()
    if heartbeat is None:
        return 0.0
    probe = file.with_name(f".clock-{secrets.token_hex(8)}")
    with contextlib.suppress(OSError):  # read-only or full: use the local clock
        probe.touch()
        now = last_heartbeat(probe) or now
        probe.unlink()
    return now - heartbeat


def find_alive(
    files: Collection[Path], min_age_s: float = 0.0, on_wait: Callable[[float], None] | None = None
) -> set[Path]:
    """Return the heartbeat files whose processes are alive, by watching each until it changes or times out.

    Args:
        files: Heartbeat files of other processes.
        min_age_s: The age that a heartbeat must reach before its process counts as dead. However old it appears, the
            file is watched for `MIN_SILENCE_S`.
        on_wait: Called once, with the remaining seconds, if the wait exceeds `MIN_SILENCE_S`.
    """
    timeout = OwnerTimeout(silence=MIN_SILENCE_S, age_s=min_age_s)
    pending = {file: heartbeat for file in files if (heartbeat := last_heartbeat(file)) is not None}
    initial_ages_s = {file: max(0.0, apparent_age_s(file)) for file in pending}
    alive: set[Path] = set()
    waited_s = 0.0
    while pending:
        time.sleep(_POLL_S)
        waited_s += _POLL_S  # time spent blocked on the file server does not count: the others were blocked too
        for file, before in list(pending.items()):
            heartbeat = last_heartbeat(file)
            if heartbeat not in (before, None):
                alive.add(file)
            if heartbeat != before or is_dead(timeout, silence=waited_s, age_s=initial_ages_s[file] + waited_s):
                del pending[file]
        if on_wait and pending and waited_s > MIN_SILENCE_S:
            on_wait(min_age_s - min(initial_ages_s[file] for file in pending) - waited_s)
            on_wait = None
    return alive


def find_dead(files: Collection[Path], min_age_s: float) -> set[Path]:
    """Return the heartbeat files whose processes are dead. Unlike `find_alive`, don't wait for a recent one to age.

    A timestamp that is as far in the future counts as old too. Otherwise a host whose clock was ahead would never die.
    """
    old = {file for file in files if abs(apparent_age_s(file)) >= min_age_s}
    return old - find_alive(old)
