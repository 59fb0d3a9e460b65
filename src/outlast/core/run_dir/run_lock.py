"""The run directory lock, which admits one run at a time and ignores dead processes. Imports no torch.

    RUN/users/DOMAIN-RANDOM.json     one file per process that uses the directory

Each process locks its file and sends heartbeats to it (see `outlast.utils.files.file_heartbeat`). A process syncs
its own file before it reads the others, so of two that enter at once from different hosts, at least one sees the other.
"""

import contextlib
import dataclasses
import fcntl
import json
import os
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from outlast.config import Settings, host_and_port, lighthouse_address
from outlast.errors import ConfigError, StorageError, UnavailableError
from outlast.utils.files import bounded_json, file_heartbeat
from outlast.utils.files.atomic_fs import refresh, unique_suffix
from outlast.utils.files.owner_death import OwnerTimeout, is_alive_by_lock, is_dead
from outlast.utils.messages.log import STDERR, logger
from outlast.utils.processes.rank_env import SchedulerTask

GONE_S = 30.0
"""Time without a heartbeat after which a process on another host counts as dead."""
SIBLING_TASKS_WAIT_S = 3.0
"""Seconds within which all copies of a command that a scheduler starts together should have registered."""
_REGISTRATION_TIMEOUT_S = 3.0
"""Longest wait, in seconds, for another process that is registering in the run directory at the same time."""


def _boot_id() -> str:
    return file_heartbeat.boot_id() or socket.gethostname()


@dataclass(frozen=True)
class LockHolder:
    """A process that uses a run directory. The field names are the keys of its JSON file."""

    kind: Literal["train", "group", "launch"]
    """The role of the process: a run without fault tolerance, one replica group, or a launcher with its groups."""
    port: int = 0
    """The lighthouse's port. On one host, groups with the same port belong to the same job."""
    copy: SchedulerTask | None = None
    """The scheduler task, if the process is one of several identical ones."""
    pid: int = field(default_factory=os.getpid)
    host: str = field(default_factory=socket.gethostname)
    boot: str = field(default_factory=_boot_id)
    """The boot id of the process's host."""
    script: bool = False
    """Whether the process runs a custom training loop, which doesn't accept outlast's flags."""
    others: bool = False
    """Whether the process was started to share the run directory with other launchers."""

    def __str__(self) -> str:
        names = {"train": "script" if self.script else "`outlast train`", "group": "group", "launch": "launch"}
        return f"{names[self.kind]} (process {self.pid}{'' if self.boot == _boot_id() else f' on {self.host}'})"


def lock_holder_for(config: Settings, copy: SchedulerTask | None = None) -> LockHolder:
    """Return the lock record for this process, when it trains without a launcher."""
    if not config.fault_tolerance.enable:
        return LockHolder("train", copy=copy)
    return LockHolder("group", host_and_port(lighthouse_address(config.fault_tolerance))[1])


def conflict(me: LockHolder, other: LockHolder, run_dir: Path) -> str:
    """Return an error message if two processes can't share a run directory, else ""."""
    if me.others and other.others:
        return ""
    where = f"run directory {run_dir} is in use by"
    flag = "run directory" if me.script else "--run-dir" if me.kind == "launch" else "--job.run_dir"
    if "group" in (me.kind, other.kind) and "train" not in (me.kind, other.kind):
        if me.boot != other.boot or me.port == other.port:  # another host may reach the lighthouse on another port
            return ""
        return (
            f"{where} another job: a {other} uses the lighthouse at port {other.port}, but this process uses port "
            f"{me.port}; use the same lighthouse for both, stop the other job, or choose another {flag}"
        )
    join = f", add groups to it with `outlast join {run_dir}`" if other.kind == "launch" else ""
    same_kind = (me.kind, me.script) == (other.kind, other.script)
    article = "another" if same_kind else "an" if other.kind == "train" and not other.script else "a"
    return f"{where} {article} {other}: stop it{join}, or choose another {flag}"


def find_lock_holders(run_dir: Path, own_file: Path | None = None) -> list[LockHolder]:
    """Return the live processes that use a run directory. Takes a few seconds if one on another host seems dead.

    Args:
        run_dir: The run directory.
        own_file: This process's own file, if any. It is not opened, because closing it would release its lock.
    """
    found: dict[Path, LockHolder] = {}
    unconfirmed: list[Path] = []
    refresh(run_dir)
    for file in sorted({*(run_dir / "users").glob("*.json")} - {own_file}):
        with contextlib.suppress(OSError):
            other = _read(file)
            if not other:
                continue
            alive = _is_alive(file, other)
            if alive is not False:
                found[file] = other
                if alive is None:
                    unconfirmed.append(file)
    with contextlib.suppress(OSError):
        for file in file_heartbeat.find_dead(unconfirmed, GONE_S):
            del found[file]
            _remove_file(file)
    return list(found.values())


class RunLock:
    """Registers this process as a user of a run directory until `close` is called.

    Args:
        run_dir: An existing run directory.
        me: The record of this process.

    Raises:
        ConfigError: Another run on this host uses the directory.
        UnavailableError: One on another host does, such as a pod that is still stopping.
        StorageError: The directory can't be written.
    """

    def __init__(self, run_dir: str | Path, me: LockHolder) -> None:
        run_dir = Path(run_dir)
        self._me = me
        self._fd = -1
        directory = run_dir / "users"
        try:
            directory.mkdir(exist_ok=True)
            self._file = directory / f"{file_heartbeat.lock_domain(directory)}-{unique_suffix()}.json"
        except OSError as e:
            raise _not_writable(run_dir, e) from None
        self.heartbeat = file_heartbeat.Heartbeat(self._file, self._register_again)
        """Keeps the lock file fresh after `start_heartbeat`. As a context manager, covers slow work before a fork."""
        try:
            with _registration_lock(run_dir):
                self._register()
                unconfirmed = self._check_conflicts(run_dir, me)
            with self.heartbeat:  # a process on another host may be entering too, and watching this one
                self._check_heartbeats(run_dir, unconfirmed)
                if me.copy:
                    self._check_sibling_tasks(me, me.copy)
        except OSError as e:
            self.close()
            raise _not_writable(run_dir, e) from None
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> "RunLock":
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _register(self) -> None:
        """Register this process in the run directory, by creating, locking and writing its lock file."""
        previous, self._fd = self._fd, os.open(self._file, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644)
        if previous >= 0:
            with contextlib.suppress(OSError):
                os.close(previous)
        with contextlib.suppress(OSError):  # on a file system without locks, rely on heartbeats alone
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        self._write()

    def _write(self) -> None:
        """Write this process's record to its lock file, and sync it: NFS would delay the write to an open file."""
        text = json.dumps(dataclasses.asdict(self._me)).encode()
        os.pwrite(self._fd, text.ljust(os.fstat(self._fd).st_size), 0)  # padded, so that it is always valid JSON
        os.fsync(self._fd)

    def _register_again(self) -> None:
        """Recreate this process's lock file after another host took the process for dead and removed the file.

        Warn if a conflicting run has started in the run directory meanwhile.
        """
        self._register()
        for other in self.others():
            if message := conflict(self._me, other, self._file.parent.parent):
                logger.warning(
                    "outlast: this process was unresponsive for so long that it lost its run directory lock, and a "
                    f"second run now writes to the same directory; {message}",
                    extra=STDERR,
                )

    def _others(self) -> Iterator[tuple[Path, LockHolder]]:
        for file in sorted(self._file.parent.glob("*.json")):
            if file != self._file:
                if other := _read(file):
                    yield file, other
                elif _died_while_registering(file):
                    _remove_file(file)

    def _check_conflicts(self, run_dir: Path, me: LockHolder) -> dict[Path, LockHolder]:
        """Raise `ConfigError` if a live process of another run on this host uses the run directory.

        Return the conflicting processes whose liveness only a heartbeat can show, by lock file.
        """
        unconfirmed: dict[Path, LockHolder] = {}
        for file, other in self._others():
            is_sibling_task = me.copy and other.copy and me.copy.job == other.copy.job
            alive = _is_alive(file, other)
            if alive is False:
                _remove_file(file)
            elif (message := conflict(me, other, run_dir)) and not is_sibling_task:
                if alive:
                    raise ConfigError(message)
                unconfirmed[file] = other
        return unconfirmed

    def _check_heartbeats(self, run_dir: Path, unconfirmed: dict[Path, LockHolder]) -> None:
        """Raise `UnavailableError` if a conflicting process still sends heartbeats, or remove their lock files."""

        def announce(left_s: float) -> None:
            names = ", ".join(map(str, unconfirmed.values()))
            logger.info(f"waiting up to {left_s:.0f} s to see whether {run_dir} is still in use by {names}")

        if alive := file_heartbeat.find_alive(unconfirmed, GONE_S, announce):
            raise UnavailableError(conflict(self._me, unconfirmed[min(alive)], run_dir))
        for file in unconfirmed:
            _remove_file(file)

    def _check_sibling_tasks(self, me: LockHolder, task: SchedulerTask) -> None:
        """Exit if a scheduler such as Slurm started several copies of this command in the same run directory.

        Waits a few seconds for the other copies to register.
        """

        def present() -> set[int]:
            return {other.copy.number for _, other in self._others() if other.copy and other.copy.job == task.job}

        siblings = present()  # check now too: they may notice the conflict and exit during the wait
        time.sleep(SIBLING_TASKS_WAIT_S)
        if siblings := siblings | present():
            task.exit_as_duplicate(siblings)
        self._me = dataclasses.replace(me, copy=None)  # a task that starts later gets the ordinary conflict error
        with contextlib.suppress(OSError):
            self._write()

    def others(self) -> list[LockHolder]:
        """Return the other live processes that use the run directory."""
        return find_lock_holders(self._file.parent.parent, self._file)

    def start_heartbeat(self) -> None:
        """Start touching this process's lock file periodically, so that other hosts can see that it is alive."""
        self.heartbeat.start()

    def close(self) -> None:
        """Release the run directory: stop the heartbeat, and remove this process's lock file."""
        self.heartbeat.stop()
        _remove_file(self._file)
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


@contextlib.contextmanager
def _registration_lock(run_dir: Path) -> Iterator[None]:
    """Let one process at a time register in a run directory, so that the second always sees the first."""
    fd = os.open(run_dir / "launch.lock", os.O_RDWR | os.O_CREAT, 0o644)
    deadline = time.monotonic() + _REGISTRATION_TIMEOUT_S
    try:
        while True:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:  # the holder is stuck, but its own file still reveals it
                    break
                time.sleep(0.05)
            except OSError:  # the file system has no locks
                break
        yield
    finally:
        os.close(fd)


def _not_writable(run_dir: Path, error: OSError) -> StorageError:
    return StorageError(f"run directory {run_dir} can't be written: {error.strerror}; choose another directory")


def _read(file: Path) -> LockHolder | None:
    """Return the process record in a lock file, or None if it is unreadable or incomplete."""
    try:
        fields = bounded_json.load(file)
        return LockHolder(**{**fields, "copy": SchedulerTask(**fields["copy"]) if fields["copy"] else None})
    except (OSError, ValueError, TypeError, KeyError):
        return None


def _is_alive(file: Path, holder: LockHolder) -> bool | None:
    """Return whether the process that owns a lock file is alive, or None if only its heartbeat can show that."""
    domain = file.stem.rpartition("-")[0]
    local = holder.boot == _boot_id() and domain == file_heartbeat.lock_domain(file.parent)
    return is_alive_by_lock(_is_locked(file), is_same_domain=local)


def _died_while_registering(file: Path) -> bool:
    """Return whether the owner of a lock file without a record is dead. It sends no heartbeats until it has one."""
    if _is_locked(file) is not False:
        return False
    return is_dead(OwnerTimeout(age_s=GONE_S), age_s=file_heartbeat.apparent_age_s(file))


def _is_locked(file: Path) -> bool | None:
    """Return whether a file is locked as seen from this host, or None if the file system has no locks."""
    try:
        fd = os.open(file, os.O_RDONLY)
    except OSError:
        return False
    try:
        fcntl.lockf(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return True
    except OSError:
        return None
    finally:
        os.close(fd)
    return False


def _remove_file(file: Path) -> None:
    with contextlib.suppress(OSError):
        file.unlink(missing_ok=True)
