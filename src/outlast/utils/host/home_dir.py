"""A fallback home directory for users without one, as in containers with an arbitrary user id. Imports no torch."""

import getpass
import os
import stat
import tempfile
from pathlib import Path

from outlast.utils.host.os_support import is_windows

_HOME_SUBDIRS = {
    "XDG_CACHE_HOME": ".cache",  # used by outlast, Hugging Face and torch
    "XDG_STATE_HOME": ".local/state",
    "MPLCONFIGDIR": ".matplotlib",
    "TRITON_HOME": "",
}


def ensure_writable_home() -> None:
    """Ensure that this process and its children have writable directories for caches and state.

    Environment variables that are already set are kept. So is a read-only HOME, which may hold settings and
    credentials.
    """
    if is_windows():  # every account has a profile directory, and there are no user ids
        return
    try:
        getpass.getuser()
    except (KeyError, OSError):  # torch names cache directories after the user
        os.environ["USER"] = f"uid{os.getuid()}"
    home = Path(os.path.expanduser("~"))  # noqa: PTH111
    if home.is_absolute() and _is_writable(home):
        return
    try:
        fallback = _private_temp_dir()
    except OSError:  # nothing is writable; code that needs to write reports that itself
        return
    if not home.is_absolute():
        os.environ["HOME"] = str(fallback)
    for variable, directory in _HOME_SUBDIRS.items():
        os.environ.setdefault(variable, str(fallback / directory))


def _is_writable(directory: Path) -> bool:
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    return existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)


def _private_temp_dir() -> Path:
    """Return a private temporary directory for this user, the same one on every call if possible."""
    fallback = Path(tempfile.gettempdir()) / f"outlast-{os.getuid()}"
    fallback.mkdir(mode=0o700, exist_ok=True)
    found = fallback.lstat()
    if stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o022:
        return fallback
    return Path(tempfile.mkdtemp(prefix="outlast-"))  # another user controls the usual directory
