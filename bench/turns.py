"""Time trainers that take turns, step by step: while one makes a step, all processes of the others are stopped.

A shared machine changes its speed by a third within seconds, so runs that follow each other can't show a difference of
a few percent. Steps that follow each other can.
"""

import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import psutil

LOOK_S = 0.01


class Contender:
    """A running trainer, with a clock that stands still while it is stopped.

    Args:
        name: for messages.
        processes: that were started for it. Their children belong to it too.
        ends: gives the times (Unix seconds) at which steps have ended since it was last called.
        limit_s: longest wait for a step.
    """

    def __init__(
        self,
        name: str,
        processes: Sequence[subprocess.Popen[bytes]],
        ends: Callable[[], list[float]],
        limit_s: float,
    ) -> None:
        self.name, self._processes, self._ends, self._limit_s = name, processes, ends, limit_s
        self._family = list[psutil.Process]()
        self._ahead_s = 0.0  # It ran for so long between the end of its last step and being stopped.

    def warm_up(self, steps: int) -> None:
        """Let it start and make so many steps, then stop it."""
        while steps > 1:
            steps -= len(self._next_ends())
        self._family = self._find_family()
        self.step()

    def step(self) -> float:
        """Let it make one more step, and return the seconds that it ran for that."""
        began = time.time() - self._ahead_s
        _send(self._family, signal.SIGCONT)
        ends = self._next_ends()
        stopped = time.time()
        _send(self._family[::-1], signal.SIGSTOP)  # Children first: a rank's child would report the rank as stopped.
        ends += self._ends()
        self._ahead_s = stopped - ends[-1]
        return (ends[-1] - began) / len(ends)

    def close(self) -> None:
        """End all its processes."""
        _send([*self._find_family(), *self._family], signal.SIGKILL)
        for process in self._processes:
            process.wait()

    def _next_ends(self) -> list[float]:
        until = time.monotonic() + self._limit_s
        while not (ends := self._ends()):
            if codes := [p.returncode for p in self._processes if p.poll() is not None]:
                raise ChildProcessError(f"{self.name} ended with exit code {codes[0]}")
            if time.monotonic() > until:
                raise TimeoutError(f"{self.name} made no step in {self._limit_s:g} s")
            time.sleep(LOOK_S)
        return ends

    def _find_family(self) -> list[psutil.Process]:
        """All its processes, each before its children."""
        roots = [psutil.Process(p.pid) for p in self._processes if p.poll() is None]
        return [process for root in roots for process in (root, *root.children(recursive=True))]


def _send(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def take_turns(contenders: Sequence[Contender], steps: int) -> dict[str, list[float]]:
    """The seconds of so many steps of each contender, by its name."""
    seconds = {contender.name: list[float]() for contender in contenders}
    for _ in range(steps):
        for contender in contenders:
            seconds[contender.name].append(contender.step())
    return seconds
