"""Tells whether a script has done anything since it was last asked. A step costs it one increment of a counter.

CPU time is no such sign, because a rank that waits for a hung GPU keeps a core busy. Neither are the writes of threads
and processes that run beside training, such as an experiment tracker's.
"""

import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType

from torch import nn

from outlast.utils.code_events import watch_code
from outlast.utils.files.own_writes import own_writes


class SignsOfProgress:
    """Counts steps, batches, calls of modules, lines of output and written bytes. The training thread constructs it.

    Args:
        log_dir: The directory in which the launcher keeps the ranks' output.
    """

    def __init__(self, log_dir: Path) -> None:
        self._log_dir = log_dir
        self._thread = Path(f"/proc/{os.getpid()}/task/{threading.get_native_id()}")
        self._count = self._seen_count = 0
        self._seen_sizes = dict[Path, int]()
        self._stepped_at = time.clock_gettime(time.CLOCK_BOOTTIME)

    def note_step(self) -> None:
        """Note that a step has ended."""
        self._count += 1
        self._stepped_at = time.clock_gettime(time.CLOCK_BOOTTIME)

    def note_batch(self) -> None:
        """Note that a loader has given a batch."""
        self._count += 1

    def has_new(self) -> bool:
        """Return whether there was any sign since the last call. Another thread may call this."""
        count = self._count
        sizes = self._read_sizes()
        has_new = count != self._seen_count or sizes != self._seen_sizes
        self._seen_count = count
        self._seen_sizes = sizes
        if not has_new:  # only now, and only for one call, because watching all calls would slow a small model down
            for code in _call_codes():
                watch_code(code, {sys.monitoring.events.PY_START: self._on_call})
        return has_new

    def close(self) -> None:
        """Stop watching calls."""
        for code in _call_codes():
            watch_code(code, {})

    def _on_call(self, _: object) -> None:
        self._count += 1
        self.close()

    @own_writes()
    def _read_sizes(self) -> dict[Path, int]:
        """Return the sizes of the logs, and what the training thread and this step's child processes have written."""
        sizes = dict[Path, int]()
        with suppress(OSError):
            sizes |= {log: log.stat().st_size for log in self._log_dir.glob("g*.log")}
        for task in (self._thread, *_children_since(self._thread, self._stepped_at)):
            with suppress(OSError):  # it has exited, or the kernel doesn't count that
                counters = dict(line.split(": ") for line in (task / "io").read_text().splitlines())
                sizes[task] = int(counters["wchar"])
        return sizes


def _call_codes() -> list[CodeType]:
    """Return the code that runs when a module is called, and when a compiled function is, whose modules don't."""
    codes = [nn.Module._call_impl.__code__]
    with suppress(KeyError, AttributeError):  # Dynamo isn't imported, or has changed
        constants = sys.modules["torch._dynamo.eval_frame"]._TorchDynamoContext.__call__.__code__.co_consts
        codes += [each for each in constants if isinstance(each, CodeType) and each.co_name == "compile_wrapper"]
    return codes


def _children_since(thread: Path, since: float) -> Iterator[Path]:
    """Yield the `/proc` directories of a thread's descendants that have started after a `CLOCK_BOOTTIME`."""
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    with suppress(OSError):  # one of them has just exited
        for pid in (thread / "children").read_text().split():
            process = Path("/proc", pid)
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            is_helper = int(fields[3]) != os.getsid(0)  # such as the store's, which has a session of its own
            if not is_helper and int(fields[19]) >= int(since * ticks_per_s):
                yield process
                yield from _children_since(process / "task" / pid, since)
