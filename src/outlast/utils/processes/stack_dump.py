"""Makes a hung rank print its Python stacks. That works in a native call too, and while another thread has the GIL."""

import faulthandler
import signal
import time
from collections.abc import Callable

STACKS_SIGNAL = signal.SIGURG
"""By default, a process ignores this signal, so it can't end a rank that is still starting."""
PRINT_S = 0.2
"""Time that a rank gets to print its stacks."""


def print_stacks_on_request() -> None:
    """Make this process print the stacks of all its threads to stderr when it gets `STACKS_SIGNAL`."""
    faulthandler.register(STACKS_SIGNAL, file=2, all_threads=True)


def request_stacks(send_signal: Callable[[signal.Signals], object]) -> None:
    """Ask the processes that `send_signal` reaches for their stacks, and give them time to print those."""
    send_signal(STACKS_SIGNAL)
    time.sleep(PRINT_S)
