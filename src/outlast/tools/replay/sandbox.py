"""Has the kernel deny a program's writes (Landlock) and connections (a network namespace). Imports no torch.

This guards against a program's ordinary side effects, not against hostile code.
"""

import ctypes
import fcntl
import os
import socket
import struct
from collections.abc import Sequence
from pathlib import Path

from outlast.utils.messages.log import STDERR, logger
from outlast.utils.processes import forking

SYSTEM_DIRS = ("/dev", "/proc")
"""Always writable, for GPUs, shared memory and the names of CUDA's threads."""
_OFFLINE = {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo", "NCCL_NET": "Socket"}
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_GET_VERSION = 1
_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38
_WRITE_CREATE_REMOVE_RENAME = 0x3FF2
_TRUNCATE = 0x4000
_CLONE_NEWUSER = 0x10000000
_CLONE_NEWNET = 0x40000000
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1


def enter(writable: Sequence[str], allows_network: bool) -> None:
    """Confine this process and its descendants, and warn of each restriction that the kernel lacks."""
    if not allows_network and not isolate_network():
        logger.warning("warning: this host forbids user namespaces, so the program may repeat uploads", extra=STDERR)
    if "/" not in writable and not restrict_writes(writable):
        logger.warning("warning: without Landlock (Linux 5.19), native code may overwrite files", extra=STDERR)


def restrict_writes(directories: Sequence[str]) -> bool:
    """Let this thread and its descendants write only below some directories. Return False if the kernel can't."""
    try:
        version = _libc("syscall", _CREATE_RULESET, 0, 0, _GET_VERSION)
    except OSError:
        return False
    if version < 2:  # it would deny every rename between directories
        return False
    access = _WRITE_CREATE_REMOVE_RENAME | (_TRUNCATE if version > 2 else 0)
    ruleset = _libc("syscall", _CREATE_RULESET, struct.pack("Q", access), 8, 0)
    for descriptor in (os.open(directory, os.O_PATH) for directory in (*SYSTEM_DIRS, *directories)):
        _libc("syscall", _ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("Qi", access, descriptor), 0)
        os.close(descriptor)
    _libc("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    _libc("syscall", _RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)
    return True


def isolate_network() -> bool:
    """Let this single-threaded process and its descendants reach only each other. Return False if the kernel can't."""
    os.environ |= _OFFLINE
    if not (trial := forking.fork()):  # AppArmor lets it fail halfway, which can't be undone
        try:
            _unshare_network()
            os._exit(0)
        finally:
            os._exit(1)
    if is_possible := os.waitpid(trial, 0)[1] == 0:
        _unshare_network()
    return is_possible


def _unshare_network() -> None:
    user = os.geteuid()
    group = os.getegid()
    try:
        _libc("unshare", _CLONE_NEWNET)  # in a user namespace, root couldn't read other users' files
    except PermissionError:
        _libc("unshare", _CLONE_NEWUSER | _CLONE_NEWNET)
        for name, text in ("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1"):
            Path("/proc/self", name).write_text(text)
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))


def _libc(name: str, *args: int | bytes) -> int:
    function = ctypes.CDLL(None, use_errno=True)[name]
    if (result := function(*(ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in args))) < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result
