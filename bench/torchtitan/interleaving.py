"""Times several trainers by interleaving their steps: while one runs, the others are paused with SIGSTOP.

A shared machine's speed varies by a third within seconds, so consecutive runs cannot resolve a difference of a few
percent. Consecutive steps can.
"""

import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import psutil

POLL_INTERVAL_S = 0.01


class TimedTrainer:
    """A running trainer whose step times exclude the time for which it is paused.

    Args:
        name: The name used in results and error messages.
        processes: The trainer's top-level processes. Their descendants are paused and resumed with them.
        read_step_ends: Returns the Unix times of the steps that have finished since its previous call.
        timeout_s: The maximum time to wait for a step.
    """

    def __init__(
        self,
        name: str,
        processes: Sequence[subprocess.Popen[bytes]],
        read_step_ends: Callable[[], list[float]],
        timeout_s: float,
    ) -> None:
        self.name, self._processes, self._read_step_ends, self._timeout_s = name, processes, read_step_ends, timeout_s
        self._tree = list[psutil.Process]()
        self._overrun_s = 0.0  # run time between the end of the last step and the pause

    def warm_up(self, steps: int) -> None:
        """Let the trainer start and take `steps` steps, then pause it."""
        while steps > 1:
            steps -= len(self._wait_for_steps())
        self._tree = self._process_tree()
        self.step()

    def step(self) -> float:
        """Resume the trainer for one step, and return that step's run time in seconds."""
        started_at = time.time() - self._overrun_s
        _send_signal(self._tree, signal.SIGCONT)
        ends = self._wait_for_steps()
        stopped = time.time()
        _send_signal(self._tree[::-1], signal.SIGSTOP)  # children first, or a rank's child would report it as stopped
        ends += self._read_step_ends()
        self._overrun_s = stopped - ends[-1]
        return (ends[-1] - started_at) / len(ends)

    def close(self) -> None:
        """Kill all of the trainer's processes."""
        _send_signal([*self._process_tree(), *self._tree], signal.SIGKILL)
        for process in self._processes:
            process.wait()

    def _wait_for_steps(self) -> list[float]:
        deadline = time.monotonic() + self._timeout_s
        while not (ends := self._read_step_ends()):
            if codes := [p.returncode for p in self._processes if p.poll() is not None]:
                raise ChildProcessError(f"{self.name} exited with code {codes[0]}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.name} completed no step in {self._timeout_s:g} s")
            time.sleep(POLL_INTERVAL_S)
        return ends

    def _process_tree(self) -> list[psutil.Process]:
        """Return the trainer's processes, parents before children."""
        roots = [psutil.Process(p.pid) for p in self._processes if p.poll() is None]
        return [process for root in roots for process in (root, *root.children(recursive=True))]


def _send_signal(processes: Sequence[psutil.Process], signum: signal.Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signum)


def interleave_steps(trainers: Sequence[TimedTrainer], steps: int) -> dict[str, list[float]]:
    """Interleave `steps` steps of each trainer, and return the step times by trainer name."""
    seconds = {trainer.name: list[float]() for trainer in trainers}
    for _ in range(steps):
        for trainer in trainers:
            seconds[trainer.name].append(trainer.step())
    return seconds
