"""The world size and the rank that a program sees in the *rank loop*.

With `--data-parallel N`, every process runs Lightning's loop as rank 0 of DDP's N ranks. The other ranks have no
process of their own: their batches are microbatches, which any process may compute. `rank_setup` chooses and prepares
this loop, the package `step` computes its steps, and `rank_hooks` calls the batch hooks for the other ranks.

The loop covers only rank 0's batches, because a Lightning program counts batches, in its schedules and in every batch
hook. From the other ranks it takes what DDP would combine: gradients, updates of metrics, and values with `sync_dist`.
Those ranks have no state of their own, so a checkpoint has one module.

The loop is chosen before `fit` calls a hook, and the fingerprint records it. Whatever shows only later, such as an
edited batch or a collective, must therefore be handled within this loop.
"""

from abc import ABC
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from lightning_utilities.core.rank_zero import rank_zero_only
from torch import Tensor

from outlast.lightning.internals import Mixin
from outlast.programs.api.checks.collectives import program_caller, report_collective, warn_of_difference
from outlast.utils.patching import replaced

WORLD_SIZE = "world_size"
RANK = "global_rank"


class RankStrategy(ABC, Mixin):
    """A mixin for the trainer's strategy during `fit`. Its collectives act as if all ranks passed the same value."""

    num_ranks: int
    """The number of DDP's ranks."""
    shown_size: int | None = None
    """The world size that the program sees now, or None while it sees the trainer's own."""
    device_index: int | None = None
    """The rank for which this process is working, or None in Lightning's loop itself."""
    on_read: Callable[[str], None] | None = None
    """Called with `WORLD_SIZE` or `RANK` when that is read, unless it is the trainer's own."""
    batch_reads: set[str] | None = None
    """Which of those two the current batch has read, or None if no batch is being computed."""
    has_batch_collective: bool = False
    """Set when a batch calls a collective."""
    allows_collectives = True

    @property
    def world_size(self) -> int:
        """The number of ranks that the program sees."""
        if self.shown_size is None:
            return self._own(WORLD_SIZE)
        if self.on_read:
            self.on_read(WORLD_SIZE)
        return self.shown_size

    @property
    def global_rank(self) -> int:
        """The rank for which this process is working, or else this process's rank among the trainer's devices."""
        if self.shown_size is None:
            return self._own(RANK)
        if self.on_read:
            self.on_read(RANK)
        return (self._own(RANK) if self.device_index is None else self.device_index) % self.shown_size

    @property
    def local_rank(self) -> int:
        """The trainer's own local rank, which a program may use as the index of its GPU."""
        if self.shown_size and self.on_read:
            self.on_read(RANK)
        return self._own("local_rank")

    def _own(self, name: str) -> int:
        return vars(self)[name] if name in vars(self) else getattr(super(), name)

    @contextmanager
    def as_device(self, index: int) -> Iterator[None]:
        """Context manager in which this process works for one rank. Only rank 0 can be the main process."""
        with replaced(self, "device_index", index), ExitStack() as stack:
            if index:
                stack.enter_context(replaced(self, "is_leader", False))
                stack.enter_context(replaced(rank_zero_only, "rank", index))
            yield

    @contextmanager
    def computing(self, is_alone: bool) -> Iterator[None]:
        """Context manager for one rank's forward and backward pass, which sees a world size of 1 if `is_alone`."""
        reads = set[str]()
        with (
            replaced(self, "device_index", self.device_index or 0),
            replaced(self, "shown_size", 1 if is_alone else self.num_ranks),
            replaced(self, "batch_reads", reads),
            replaced(self, "on_read", reads.add),
        ):
            yield

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Compute a batch, which the module may skip by returning None."""
        output = super().training_step(*args, **kwargs)
        if output is None and self.batch_reads is not None:
            self.shown_size = 1  # Lightning rejects that on several ranks, where the others would wait for this one
        return output

    # Collectives -------------------------------------------------------------------------------------

    def begin_collective(self, name: str, place: str) -> int:
        """Report that the program combines the ranks' values, and return how many ranks the result has to cover.

        Copies of a batch would be poor negatives, so a batch sees one rank from here on, unless it has seen more.

        Args:
            name: The collective.
            place: The line that calls it, or an empty string if the call comes through Lightning.
        """
        if self.batch_reads is not None:
            self.has_batch_collective = True
            if not self.batch_reads:
                self.shown_size = 1
            if place:  # `LightningModule.all_gather` has been reported
                report_collective(place, name)
        elif self.shown_size:
            warn_of_difference(
                f"{place or self.lightning_module._current_fx_name} calls {name}, which takes the caller's value for "
                f"all {self.num_ranks} ranks: to cover all batches, update a torchmetrics object in training_step"
            )
        return self.shown_size or 1

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        """Return one copy of a tensor for each rank that the program sees."""
        size = self.begin_collective("all_gather", program_caller())
        if size == 1:
            return super().all_gather(tensor, group, sync_grads)
        return torch.stack([tensor if sync_grads else tensor.detach()] * size)

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce copies of the program's value. Lightning's own values stay, since they already cover all ranks."""
        if not (place := program_caller()):
            return tensor
        size = self.begin_collective("reduce", place)
        return tensor * size if is_sum(reduce_op) and isinstance(tensor, Tensor) else tensor

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the value of a process of this group, or the caller's own while it works for one rank."""
        if self.device_index is None:
            return super().broadcast(obj, src)
        self.begin_collective("broadcast", program_caller())
        return obj


def is_sum(reduction: Any) -> bool:
    """Return whether a reduction of `torch.distributed`, or Lightning's name for one, adds its values."""
    if isinstance(reduction, str):
        return reduction.lower() == "sum"
    return reduction is None or reduction == torch.distributed.ReduceOp.SUM


def has_rank_loop(trainer: Any) -> bool:
    """Return whether a trainer is being fitted in the rank loop."""
    return isinstance(trainer.strategy, RankStrategy)


def num_loop_ranks(trainer: Any) -> int:
    """Return how many ranks or devices compute a batch for each batch of Lightning's loop."""
    return trainer.strategy.num_ranks if has_rank_loop(trainer) else trainer.world_size


def own_view(trainer: Any) -> AbstractContextManager[None]:
    """Return a context manager for work on all ranks' data, in which the program sees the trainer's own world size."""
    return replaced(trainer.strategy, "shown_size", None) if has_rank_loop(trainer) else nullcontext()


def call_in_own_view(trainer: Any, function: Callable[..., Any], *args: Any) -> Any:
    """Call a function inside `own_view`."""
    with own_view(trainer):
        return function(*args)
