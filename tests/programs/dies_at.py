"""Trainers that die at a chosen point of a semi-synchronous exchange.

The file `RUN.dies` holds the group, the round and the point. Importing this module installs the fault points.
"""

import os
import signal
from contextlib import suppress
from typing import Any

import torch
from scripted import OddTrainer

from outlast.core.gradients.exchange.interface import LocalExchange, Wait
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.semisync.fragment_sync import FragmentExchanger, RoundTotals
from outlast.core.semisync.strategy import SemiSync
from outlast.trainer import Trainer

POINTS = ("before", "inside", "after", "committed")
"""Before the group sends anything; after it starts sending; after it receives the mean; after it applies the mean."""


class DiesAt(Trainer):
    """The built-in trainer. Naming it in `job.trainer` imports this module, and so installs the fault points."""


class OddDiesAt(OddTrainer):
    """Like `DiesAt`, but with the model of `OddTrainer`."""


def is_due(sync: SemiSync, point: str) -> bool:
    """Return whether the fault file names this point, on a group's last rank. If so, delete it: a fault happens once.

    The round "closing" stands for a draining round, which has no work.
    """
    engine = sync._engine
    fault_file = engine.run_dir.with_suffix(".dies")
    group, when = engine.config.fault_tolerance.replica_id, "closing" if sync.work.draining else sync.round
    with suppress(FileNotFoundError):
        if engine.ranks.rank == engine.ranks.size - 1 and fault_file.read_text() == f"{group} {when} {point}":
            fault_file.unlink()
            return True
    return False


def maybe_die(sync: SemiSync, point: str) -> None:
    """Kill this process if the fault file names this point."""
    if is_due(sync, point):
        os.kill(os.getpid(), signal.SIGKILL)


class DyingExchange:
    """An exchange that may kill the process once it has started to send."""

    def __init__(self, inner: Any, sync: SemiSync) -> None:
        self.inner, self.sync = inner, sync
        self.rank, self.size = inner.rank, inner.size

    def add(self, tensor: torch.Tensor) -> None:
        self.inner.add(tensor)

    def swap(self, give: Any, pseudo_gradient: Any) -> Wait:
        """Start the swap, then reach the fault point."""
        wait = self.inner.swap(give, pseudo_gradient)
        maybe_die(self.sync, "inside")
        return wait


def install_fault_points(cls: type[SemiSync]) -> None:
    """Patch the fault points into the semi-synchronous strategy."""
    local_update, average_fragment, reduce, start = (
        cls.local_update,
        FragmentExchanger.average,
        cls.reduce,
        cls.start_round,
    )

    def patched_local_update(self: SemiSync) -> Any:
        maybe_die(self, "before")
        return local_update(self)

    def patched_average(self: FragmentExchanger, update: Any, exchange: Any) -> Any:
        alone = isinstance(exchange, LocalExchange)
        exchange = exchange if alone else DyingExchange(exchange, self._context.sync)
        mean = average_fragment(self, update, exchange)
        if is_due(self._context.sync, "fails"):
            raise IncompleteStepError("injected failure of one rank's exchange")
        return mean

    def patched_reduce(self: SemiSync, exchange: Any = None, seal: int = 0) -> RoundTotals:
        totals = reduce(self, exchange, seal)
        maybe_die(self, "after")
        return totals

    def patched_start_round(self: SemiSync) -> None:
        if self.round:
            self.round -= 1
            maybe_die(self, "committed")
            self.round += 1
        start(self)

    cls.local_update, FragmentExchanger.average, cls.reduce, cls.start_round = (
        patched_local_update,
        patched_average,
        patched_reduce,
        patched_start_round,
    )


install_fault_points(SemiSync)
