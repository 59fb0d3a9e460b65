"""Termination of a child process when its parent exits, for whatever reason. Imports no torch."""

import ctypes
import os
import signal

from outlast.utils.processes.rank_env import STORE, UNDER_TORCHRUN

_PR_SET_PDEATHSIG = 1


def die_with_parent(parent: int, number: signal.Signals = signal.SIGKILL) -> None:
    """Ask the kernel to signal this process when its parent exits.

    The signal is tied to the parent's *thread* that created this process, so create it from a main thread.

    Args:
        parent: The parent's process id, recorded before the fork. If the parent has already exited, this process exits
            now, because the kernel reports only future exits.
        number: The signal to send. Pass a catchable one for a graceful shutdown.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent:
        os._exit(1)


def die_with_torchrun() -> None:
    """End this rank with torchrun, if that started it. A killed torchrun would otherwise leave its ranks running."""
    if UNDER_TORCHRUN in os.environ:
        # Stock torchrun dies of some signals, and of a second signal while the ranks are still checkpointing. SIGTERM
        # lets them finish without it.
        die_with_parent(os.getppid(), signal.SIGKILL if STORE in os.environ else signal.SIGTERM)
