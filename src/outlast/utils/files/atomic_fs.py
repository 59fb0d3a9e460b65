"""Atomic writes of files and directories: write under a hidden name, fsync, then rename. Imports no torch.

A mounted bucket can rename files, but not directories, or not atomically. There the files are moved one by one, and a
marker file (the manifest) is moved last and removed first. A directory without its marker is invalid.

A writer keeps a lock file next to its staging directory, `.NAME.unfinished-DOMAIN-RANDOM.lock`. Within the same lock
domain the lock shows immediately whether the writer is alive; elsewhere its heartbeat does (see
`outlast.utils.files.file_heartbeat`). A sweep removes the lock file first, and a writer without its lock file installs
nothing. A writer that was only paused therefore can't install a partly removed directory.
"""

import contextlib
import errno
import glob
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

from outlast.utils.files import file_heartbeat
from outlast.utils.files.own_writes import own_writes
from outlast.utils.files.owner_death import OwnerTimeout, is_alive_by_lock, is_dead

ABANDONED_S = 120.0
"""Seconds without a heartbeat after which the staging directory of a writer on another host is removed."""
PRIVATE = 0o600
"""The mode of a file that may hold a secret, as a command may."""
_STALE_S = 86400.0
"""Age in seconds of a heartbeat file at which a brief check suffices to remove its abandoned staging directory."""


@contextlib.contextmanager
def staging_dir(destination: Path) -> Iterator[Path]:
    """Yield a hidden staging directory next to a destination, to be filled and then passed to `install_dir`.

    The staging directory is removed on exit. Leftovers of dead writers of the same destination are removed first.
    """
    try:
        destination.parent.mkdir(parents=True, exist_ok=True)
    except FileExistsError:  # "File exists" would hide the real problem: the parent is not a directory
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR)) from None
    sweep(destination.parent, destination.name)
    directory, lock = _create_locked_path(destination)
    try:
        with file_heartbeat.Heartbeat(_lock_path(directory)):
            directory.mkdir()
            yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        os.close(lock)  # close first: NFS keeps a file that is removed while open, under another name
        _lock_path(directory).unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            # Writers on other hosts may have been silent for long enough by now.
            sweep(destination.parent, destination.name)


def remove(directory: Path, marker: str = "") -> None:
    """Remove a directory atomically, by renaming it to a hidden name first.

    Where renaming is unsupported, the file named `marker`, without which the directory is invalid, is removed first.

    Raises:
        OSError: The directory can't be removed.
    """
    hidden_path = _staging_path(directory)
    if not _rename(directory, hidden_path):
        if marker:
            (directory / marker).unlink(missing_ok=True)
        hidden_path = directory
    shutil.rmtree(hidden_path, ignore_errors=True)


def install_dir(directory: Path, destination: Path, marker: str = "") -> None:
    """Move a directory to its destination durably. An existing destination is deleted once it has been replaced.

    Raises:
        OSError: The directory can't be moved.
    """
    _check_not_swept(directory)
    hidden_path = _staging_path(destination)
    with contextlib.suppress(FileNotFoundError):
        if not _rename(destination, hidden_path):
            remove(destination, marker)
    try:
        move(directory, destination, marker)
    except OSError:
        with contextlib.suppress(OSError):
            hidden_path.rename(destination)
        raise
    sync(destination.parent)
    shutil.rmtree(hidden_path, ignore_errors=True)


def move(directory: Path, destination: Path, marker: str = "") -> None:
    """Move a directory to a destination that is absent or empty.

    Where directories can't be renamed, files move one by one, and `marker`, which shows completeness, moves last.

    Raises:
        OSError: The directory can't be moved, or the destination is not empty.
    """
    files = sorted(directory.iterdir(), key=lambda file: file.name == marker)
    _check_not_swept(directory)  # after the listing, which is then known to be complete
    if _rename(directory, destination):
        return
    destination.mkdir(exist_ok=True)
    if any(destination.iterdir()):
        raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), str(destination))
    for file in files:
        file.rename(destination / file.name)
    sync(destination)


def _check_not_swept(directory: Path) -> None:
    """Raise `OSError` if another process took this writer for dead and removed its staging directory.

    The directory may exist nevertheless, because a library may have recreated it with some of its files.
    """
    if _UNFINISHED in directory.name and file_heartbeat.last_heartbeat(_lock_path(directory)) is None:
        reason = (
            "the write was abandoned: while this process was paused or cut off from the disk, another process took "
            "it for dead and removed its staging directory"
        )
        raise OSError(errno.ESTALE, reason, str(directory))


def _rename(directory: Path, destination: Path) -> bool:
    """Rename a directory. Return False if that is unsupported, for which each bucket driver has its own errno."""
    try:
        directory.rename(destination)
    except OSError as e:
        if e.errno in _REAL_RENAME_ERRORS:
            raise
        return False
    return True


_REAL_RENAME_ERRORS = {
    *(errno.ENOENT, errno.ENOTDIR, errno.EEXIST, errno.ENOTEMPTY),
    *(errno.EACCES, errno.EROFS, errno.ENOSPC, errno.EDQUOT),
}


def writer_progress(parent: Path) -> int:
    """Return a number that grows while staging directories in `parent` are written, or 0 if no writer is alive.

    Does not block. A writer on another host counts until repeated calls have seen no heartbeat for a few seconds.
    """
    timeout = OwnerTimeout(silence=file_heartbeat.MIN_SILENCE_S)
    found = 0
    for directory in _staging_dirs(parent):
        lock = _lock_path(directory)
        with contextlib.suppress(OSError), _liveness(directory) as alive:
            if alive is None and lock.exists():
                alive = not is_dead(timeout, silence=file_heartbeat.observed_silence_s(lock))
            if alive:
                found += 1
                found += sum(file.stat().st_size for file in directory.iterdir())
    return found


def has_unfinished_write(destination: Path) -> bool:
    """Return whether a live or dead writer has an unfinished staging directory for this destination."""
    return bool(_staging_dirs(destination.parent, destination.name))


def sweep(parent: Path, name: str = "") -> None:
    """Remove the staging directories of dead writers, for one destination name or for all.

    The directory of a writer on another host is removed by a later call, after `ABANDONED_S` without a heartbeat.
    """
    stale: dict[Path, Path] = {}
    for directory in _staging_dirs(parent, name):
        lock = _lock_path(directory)
        with contextlib.suppress(OSError), _liveness(directory) as alive:
            if alive is False:
                _discard(directory)
            elif alive is None and (
                file_heartbeat.observed_silence_s(lock) >= ABANDONED_S or file_heartbeat.apparent_age_s(lock) > _STALE_S
            ):
                stale[lock] = directory
    # Confirm by watching: a clock may be wrong, or an outage of the file server may have held up all heartbeats.
    with contextlib.suppress(OSError):
        for lock in stale.keys() - file_heartbeat.find_alive(stale):
            _discard(stale[lock])


@contextlib.contextmanager
def claim(destination: Path) -> Iterator[bool]:
    """Register this process as a path's writer within the context, without relying on file locks across hosts.

    Yields:
        False if a live process on another host or mount has claimed the path too. Finding out can take a few seconds.
    """
    with staging_dir(destination) as staged:
        others = [
            each for each in _staging_dirs(destination.parent, destination.name) - {staged} if not _is_local(each)
        ]
        alive = file_heartbeat.find_alive([_lock_path(directory) for directory in others])
        for directory in others:
            if _lock_path(directory) not in alive:
                with contextlib.suppress(OSError):
                    _discard(directory)
        yield not alive


def _staging_dirs(parent: Path, name: str = "") -> set[Path]:
    """Return the staging directories for one name or for all, including those of which only the lock file exists."""
    found = parent.glob(f".{glob.escape(name) or '*'}{_UNFINISHED}*")
    return {path.with_suffix("") if path.suffix == _LOCK else path for path in found}


def _is_local(directory: Path) -> bool:
    """Return whether a staging directory was created on this host and mount, where its writer's lock is visible."""
    return directory.name.rpartition(_UNFINISHED)[2].startswith(f"{file_heartbeat.lock_domain(directory.parent)}-")


@contextlib.contextmanager
def _liveness(directory: Path) -> Iterator[bool | None]:
    """Yield whether the writer of a staging directory is alive, or None if that depends on its heartbeat.

    A free lock is held meanwhile, so that a writer that is just starting notices and chooses another name.
    """
    is_local = _is_local(directory)
    is_locked = None
    with contextlib.ExitStack() as stack:
        # elsewhere even a held lock proves little: servers keep a crashed host's locks for a while
        if is_local:
            try:
                lock = os.open(_lock_path(directory), os.O_RDWR)
                stack.callback(os.close, lock)
                is_locked = None if (taken := _try_lock(lock)) is None else not taken
            except FileNotFoundError:
                is_locked = False  # the lock file is created before the directory and removed after it
            except PermissionError:
                pass
        yield is_alive_by_lock(is_locked, is_same_domain=is_local)


def _discard(directory: Path) -> None:
    """Remove a staging directory so that its writer, if still alive, installs either all of it or nothing."""
    _lock_path(directory).unlink(missing_ok=True)
    with contextlib.suppress(FileNotFoundError):
        remove(directory)  # renames it first; a directory that is being emptied must not be installed


def refresh(directory: Path) -> None:
    """Make files that other hosts created in a directory visible.

    An NFS client remembers that a name does not exist for up to a minute, unless the directory is opened again.
    """
    with contextlib.suppress(OSError):
        os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))


def unique_suffix() -> str:
    """Return a random string for a file name. Process ids and host names repeat across containers."""
    return secrets.token_hex(8)


@own_writes()
def write_atomic(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a small file so that readers on any host see either the old or the new contents.

    Raises:
        OSError: The file cannot be written. The old contents are kept.
    """
    temporary = path.with_name(f".{path.name}.{unique_suffix()}")
    try:
        with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def sync(path: Path) -> None:
    """Flush a file or directory to stable storage."""
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
    except OSError as e:
        if e.errno not in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP) or not path.is_dir():
            raise  # only directories on mounted buckets may lack fsync
    finally:
        os.close(fd)


_LOCK = ".lock"
_UNFINISHED = ".unfinished-"


def _lock_path(directory: Path) -> Path:
    return directory.with_name(directory.name + _LOCK)


def _staging_path(destination: Path) -> Path:
    name = destination.name
    if _UNFINISHED in name:  # already hidden: keep the name from growing
        name = name[1:].rpartition(_UNFINISHED)[0]
    domain = file_heartbeat.lock_domain(destination.parent)
    return destination.with_name(f".{name}{_UNFINISHED}{domain}-{unique_suffix()}")


def _create_locked_path(destination: Path) -> tuple[Path, int]:
    while True:
        directory = _staging_path(destination)
        fd = os.open(_lock_path(directory), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o644)
        # Another process may sweep the lock file before it is locked; if so, retry with a new name.
        if _try_lock(fd) is not False and _lock_path(directory).exists():
            with contextlib.suppress(OSError):
                os.fsync(fd)  # bucket mounts publish a file only when it is synced or closed
            return directory, fd
        os.close(fd)
        _lock_path(directory).unlink(missing_ok=True)


def _try_lock(fd: int) -> bool | None:
    """Try to lock a file. Return True on success, False if it is held, or None if locks are unsupported."""
    import fcntl  # not at the top: commands that run on Windows import this module

    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True
