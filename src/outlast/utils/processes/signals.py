"""Handling of the signals that ask a run to stop. Imports no torch.

Schedulers differ in which signals they send, how often, and whether to one process or to all processes of a job.
Processes therefore have one of two roles. A main process (the launcher, a rank, torchrun's agent) shuts down gracefully
on the first signal, and further signals don't speed that up. A helper process blocks the signals and exits with the
main process that it belongs to.
"""

import contextlib
import functools
import os
import select
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from multiprocessing import popen_fork, util
from types import FrameType
from typing import ClassVar, NoReturn

from outlast.errors import EXIT_STOPPED
from outlast.utils.processes.process_handle import ProcessHandle
from outlast.utils.processes.start_methods import Call, call_in_children, start_interpreters_in
from outlast.utils.processes.stop_token import StopToken

STOP_SIGNALS = (
    signal.SIGTERM,  # systemd, Kubernetes, Slurm, PBS, HTCondor, `kill`, `timeout`
    signal.SIGINT,  # Ctrl-C; also the first signal that LSF sends
    signal.SIGHUP,  # the terminal or the connection to it is gone
    signal.SIGQUIT,  # Ctrl-\\
    signal.SIGUSR1,  # an early notice: Slurm's --signal, Grid Engine's -notify
    signal.SIGUSR2,  # likewise
    signal.SIGXCPU,  # the soft CPU time limit, repeated every second
)
"""The signals that make a run write a checkpoint and exit."""
NOTICE_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
"""Those of them that only announce the end of a job, so that a program can requeue it."""
EXTEND_SIGNAL = signal.SIGWINCH
"""Tells a launched rank that a stop has extra time. A process ignores it by default, and a rank has no terminal."""

AFTER_GRACE_S = 5.0
"""Extra time after `checkpoint.stop_grace_s` before ranks that were asked to stop are killed."""

_KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
ONE_PRESS_S = 1.0
"""Signals within this many seconds count as one Ctrl-C, which may be delivered through several processes."""

Handler = Callable[[int, FrameType | None], None]

_stop_tokens: list[StopToken] = []
"""The tokens of this process's runs."""
_shield_owners = weakref.WeakValueDictionary[int, object]()
"""The arguments of `shield_loader_workers` that are still alive."""
_shielded_pid = 0
"""This process's id, if it accepts only its parent's signals."""


class KeyPressTracker:
    """Distinguishes a user who presses Ctrl-C again from a scheduler that sends several signals."""

    def __init__(self) -> None:
        self._first_s: float | None = None

    def is_repeated_press(self, number: int, now_s: float) -> bool:
        """Record a signal, and return whether it is a second press of Ctrl-C rather than a duplicate of the first."""
        if number not in _KEYBOARD_SIGNALS:
            return False
        if self._first_s is None:
            self._first_s = now_s
            return False
        return now_s - self._first_s >= ONE_PRESS_S


def in_main_thread() -> bool:
    """Return whether the caller is the main thread, the only one in which Python sets and runs signal handlers."""
    return threading.current_thread() is threading.main_thread()


class SignalRelay:
    """Passes stop signals from the main thread to a run in another thread.

    Only code that owns the process installs a relay. An application that calls outlast from a worker thread keeps
    its own signal handling. While no such run is active, signals have the effect that they had before.

    Args:
        has_finished: Returns whether the run has finished. A stop signal then raises `SystemExit`.
    """

    installed: ClassVar["SignalRelay | None"] = None

    def __init__(self, has_finished: Callable[[], bool] = lambda: False) -> None:
        self._has_finished = has_finished
        self._pid = os.getpid()
        self.thread: threading.Thread | None = None
        """The thread that last subscribed."""
        self._handler: Handler | None = None
        self._previous = {number: signal.getsignal(number) for number in STOP_SIGNALS}

    def install(self) -> None:
        """Handle the stop signals that aren't ignored, for the rest of this process. Call it in the main thread."""
        SignalRelay.installed = self
        for number, previous in self._previous.items():
            if previous not in (signal.SIG_IGN, None):
                signal.signal(number, self._relay)
        os.register_at_fork(after_in_child=self._uninstall)
        # Python discards a signal that a child has caught before it has finished forking.
        masks = threading.local()

        def block() -> None:
            masks.previous = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            masks.is_shielded = bool(_shield_owners) and sys._getframe(1).f_globals is vars(popen_fork)

        def unblock() -> None:
            signal.pthread_sigmask(signal.SIG_SETMASK, masks.previous)

        def unblock_in_child() -> None:
            if not masks.is_shielded:  # otherwise the signal could end the child before `_shield_fork` has run
                unblock()

        os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock_in_child)

    def subscribe(self, handler: Handler) -> Callable[[], None]:
        """Relay stop signals to a handler of the calling thread, and return a function that unsubscribes it."""
        self.thread = threading.current_thread()
        self._handler = handler

        def unsubscribe() -> None:
            self._handler = None

        return unsubscribe

    def _relay(self, number: int, frame: FrameType | None) -> None:
        _terminate_if_forked(self._pid, number)
        previous = self._previous[signal.Signals(number)]
        if handler := self._handler:
            handler(number, frame)
        elif self._has_finished():
            with contextlib.suppress(OSError):
                os.write(2, b"outlast: the code after training was interrupted; launch again to complete its files\n")
            raise SystemExit(EXIT_STOPPED)
        elif callable(previous):
            previous(number, frame)
        else:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)

    def _uninstall(self) -> None:
        SignalRelay.installed = None
        for number, previous in self._previous.items():
            if signal.getsignal(number) == self._relay:
                signal.signal(number, previous)


def _terminate_if_forked(owner_pid: int, number: int) -> None:
    """Give SIGTERM its default action in a child that has inherited a handler, since a `Pool` waits for that."""
    if os.getpid() != owner_pid and number == signal.SIGTERM:
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)


def handle_stop_signals(handler: Handler) -> Callable[[], None]:
    """Install a handler for the stop signals. SIGHUP stays ignored under `nohup`.

    Only the main thread can set handlers. In another thread, this does nothing.

    Returns:
        A function that restores the previous handlers.
    """
    if not in_main_thread():
        return lambda: None
    ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    previous = [(n, signal.signal(n, handler)) for n in STOP_SIGNALS if not (n == signal.SIGHUP and ignored)]

    def restore() -> None:
        for number, old in previous:
            signal.signal(number, old)

    return restore


@contextlib.contextmanager
def block_stop_signals() -> Iterator[None]:
    """Block the stop signals in this context, so that helper processes created in it never receive them.

    The signals are blocked rather than ignored, so that a module that installs handlers in the helper can't undo it. A
    signal sent to this process meanwhile is delivered when the context exits.
    """
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def reset_stop_signals() -> None:
    """Unblock the stop signals and restore their default actions, so that this process can be stopped again.

    Call this in a process whose parent had blocked them. Ignored signals stay ignored.
    """
    for number in STOP_SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def exit_on_stop_signal() -> None:
    """Make stop signals exit immediately with `EXIT_STOPPED`. Used during startup, when there is nothing to save."""

    def end(number: int, frame: FrameType | None) -> NoReturn:
        with contextlib.suppress(OSError):  # print isn't safe inside a signal handler
            os.write(2, f"outlast: stopped as asked ({signal.Signals(number).name}), before training began\n".encode())
        os._exit(EXIT_STOPPED)

    handle_stop_signals(end)


def ignore_stop_signals() -> None:
    """Ignore stop signals during the final cleanup, so that a late one doesn't change the exit code."""
    if in_main_thread():
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)


def extend_grace_on_request() -> None:
    """Make `EXTEND_SIGNAL` extend the grace period of this process's runs, in whichever thread they are."""

    def extend(number: int, frame: FrameType | None) -> None:
        for token in _stop_tokens:
            token.extend()

    signal.signal(EXTEND_SIGNAL, extend)


def install_graceful_stop(token: StopToken) -> Callable[[], None]:
    """Make stop signals request an orderly stop through the token. A second Ctrl-C exits immediately.

    Outside the main thread, the token receives signals only through a `SignalRelay`.

    Returns:
        A function that restores the previous handlers.
    """
    key_presses = KeyPressTracker()
    pid = os.getpid()
    announced = False

    def stop(number: int, frame: FrameType | None) -> None:
        nonlocal announced
        _terminate_if_forked(pid, number)
        if key_presses.is_repeated_press(number, time.monotonic()):
            token.is_hurried = True
            raise KeyboardInterrupt
        token.request()
        token.signals.add(number)
        if not announced:
            announced = True
            with contextlib.suppress(OSError):  # print isn't safe inside a signal handler
                os.write(1, b"stopping after this step\n")

    _stop_tokens.append(token)
    shield_loader_workers(stop)  # and those of the script's own pools
    if SignalRelay.installed and not in_main_thread():
        return SignalRelay.installed.subscribe(stop)
    return handle_stop_signals(stop)


def program_handlers() -> dict[int, Handler]:
    """Return the handlers that the program or its framework has installed for the `NOTICE_SIGNALS`."""
    found = {n: signal.getsignal(n) for n in NOTICE_SIGNALS}
    return {n: each for n, each in found.items() if callable(each) and getattr(each, "__module__", "") != __name__}


def shield_loader_workers(owner: object) -> None:
    """Shield the processes that `multiprocessing` starts while `owner` is alive, such as loader workers, from signals.

    Otherwise a stop signal sent to the entire job would kill them before the current step is finished. Their parent can
    still stop them with `terminate()`.
    """
    util.register_after_fork(owner, _shield_fork)
    _shield_owners[id(owner)] = owner
    shield_servers()


@functools.cache
def shield_servers() -> None:
    """Block the stop signals in the fork server and the resource tracker of `multiprocessing`, if those start later.

    Both exit when the last of the program's processes has. A worker counts as dead if its fork server is.
    """

    def child_call() -> Call:
        return functools.partial(_set_up_child, os.getpid(), is_shielded=bool(_shield_owners))

    start_interpreters_in(block_stop_signals)
    call_in_children(child_call)


def _set_up_child(parent: int, is_shielded: bool) -> None:
    """Set up a child that isn't a fork, and whose stop signals are blocked."""
    # torch's workers watch only the fork server, which in turn waits for them. So a killed parent would leave both.
    threading.Thread(target=_exit_after, args=(ProcessHandle(parent),), name="parent", daemon=True).start()
    if is_shielded:
        _accept_only_signals_of(parent)
        shield_loader_workers(_set_up_child)  # its own children inherit the blocked signals
    else:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _exit_after(parent: ProcessHandle) -> None:
    poll = select.poll()
    poll.register(parent, select.POLLIN)
    poll.poll()
    os._exit(1)


def _shield_fork(_: object) -> None:
    if _shielded_pid != os.getpid():  # a fork server's child runs these functions too
        _accept_only_signals_of(os.getppid())


def _accept_only_signals_of(parent: int) -> None:
    global _shielded_pid
    _shielded_pid = os.getpid()
    forked_by = os.getppid()
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)

    def wait_for_parent_signal() -> None:
        while True:
            info = signal.sigwaitinfo(STOP_SIGNALS)
            if info.si_pid == parent or os.getppid() != forked_by:
                os._exit(0)  # like torch's own workers: DataLoader treats any other exit as a failure

    threading.Thread(target=wait_for_parent_signal, name="signals", daemon=True).start()
