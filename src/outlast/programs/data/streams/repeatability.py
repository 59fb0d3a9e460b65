"""Finds out at a run's first start whether a restarted process would get the same batches from a stream.

A second pass in this process could consume or change the stream, so forks make the passes, cut off from its open files.
They run beside the training, and report nothing if they fail, take too long or try to change a file.
If the passes differ, the run's checkpoints are incomplete.
"""

import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Mapping
from typing import Any, ClassVar, NoReturn

import torch

from outlast.core.gradients.numerics.rng import seed_all
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.private_generators import reseed_unseeded
from outlast.programs.data.streams.worker import Stream, WorkerState, read_pass
from outlast.utils.processes import forking
from outlast.utils.processes.parent_death import die_with_parent
from outlast.utils.processes.signals import block_stop_signals

TIMEOUT_S = 300
WAIT_S = 3.0
"""How long the first checkpoint waits for the result."""
_DIFFERENT = 99
"""The exit code of a fork that has found two different batches."""


class StreamCheck:
    """A comparison of the first batch of two passes, which runs in a fork.

    Attributes:
        current: The check of the stream that this process trains on, if any.
    """

    current: ClassVar["StreamCheck | None"] = None

    def __init__(self, name: str, child: int) -> None:
        self._name = name
        self._exit_code: int | None = None
        self._has_waited = False
        self._thread = threading.Thread(target=self._await_exit, args=[child], name="stream check", daemon=True)
        self._thread.start()

    def _await_exit(self, child: int) -> None:
        self._exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    def find_problem(self) -> str:
        """Return a clause if the passes are known to differ, or else "". The first call waits briefly for that."""
        self._thread.join(0 if self._has_waited else WAIT_S)
        self._has_waited = True
        return f"{self._name} gives other batches in each process" if self._exit_code == _DIFFERENT else ""

    def close(self) -> None:
        """Note that training has left the stream."""
        if StreamCheck.current is self:
            StreamCheck.current = None


def start_check(stream: Stream, options: Mapping[str, Any]) -> StreamCheck | None:
    """Start to compare the first batch of two passes.

    Call it before this process reads the stream. `options` are the `DataLoader` arguments that configure workers.
    """
    if multiprocessing.active_children() or sys.platform != "linux":  # a fork would share children's queues and locks
        return None
    parent = os.getpid()
    with block_stop_signals():
        if not (child := forking.fork()):
            _compare(stream, options, parent)
    StreamCheck.current = StreamCheck(type(stream.dataset).__name__, child)
    return StreamCheck.current


def _compare(stream: Stream, options: Mapping[str, Any], parent: int) -> NoReturn:
    """Hash the first batch in a further fork and then in this one, so that only one shuffle buffer exists at a time."""
    try:
        _isolate(parent)
        (reading, writing) = os.pipe()
        parent = os.getpid()
        if not (child := forking.fork()):
            die_with_parent(parent)
            os.write(writing, _first_hash(stream, options))
            os._exit(0)
        os.close(writing)
        os.waitpid(child, 0)
        if (first := os.read(reading, 64)) and first != _first_hash(stream, options):
            os._exit(_DIFFERENT)
    finally:
        os._exit(0)


def _isolate(parent: int) -> None:
    """Limit this fork's life, and keep it from printing, from moving its parent's file offsets and from writing."""

    def forbid_writes(event: str, args: tuple[Any, ...]) -> None:
        is_path = event == "open" and not isinstance(args[0], int) and args[0] != os.devnull
        if (is_path and args[2] & (os.O_WRONLY | os.O_RDWR)) or event in ("os.remove", "os.rename", "os.mkdir"):
            os._exit(0)

    die_with_parent(parent)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(TIMEOUT_S)
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in os.listdir("/proc/self/fd"):
        os.dup2(null, int(descriptor))
    torch.set_num_threads(1)  # the parent's threads don't exist here
    sys.dont_write_bytecode = True
    sys.addaudithook(forbid_writes)


def _first_hash(stream: Stream, options: Mapping[str, Any]) -> bytes:
    seed_all(0)
    reseed_unseeded(stream.generators().values())
    if num_workers := options.get("num_workers"):
        worker: Any = sys.modules[torch.utils.data.get_worker_info.__module__]
        worker._worker_info = worker.WorkerInfo(id=0, num_workers=num_workers, seed=0, dataset=stream.dataset)
        (options["worker_init_fn"] or id)(0)
    return str(hash_batch(next(read_pass(stream, 0, WorkerState())).batch)).encode()
