"""Warnings about attributes of which each of DDP's ranks would have its own value. The rank loop keeps rank 0's."""

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from outlast.lightning.ranks.ddp_ranks import is_synced
from outlast.programs.api.checks.collectives import reject_difference, warn_of_difference
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.effects.batch_watch import BatchWatcher
from outlast.programs.effects.compilation import run_eagerly
from outlast.programs.effects.record import Write, describe
from outlast.programs.state.tracking.objects import resolve

_PER_RANK_HOOKS = (
    *("on_train_batch_start", "training_step", "on_train_batch_end"),
    *("on_before_backward", "backward", "on_after_backward"),
)


class RankAttributes:
    """Finds out whether the attributes that differ between ranks reach a loss or a value that DDP would reduce.

    Args:
        watcher: Has the objects at which the attributes' paths begin.
        num_ranks: The number of DDP's ranks.
    """

    def __init__(self, watcher: BatchWatcher, num_ranks: int) -> None:
        self._watcher = watcher
        self._num_ranks = num_ranks
        self._example = ""
        """The name of an attribute that differs between ranks."""
        self._num_batches = 0
        """The number of batches with assignments. They are examined whenever it has doubled."""
        self._differing: list[tuple[Write, int]] = []
        """Rank 1's assignments in the previous batch, each with the hash of rank 0's other value."""

    def after_batch(self, writes: Sequence[Write]) -> None:
        """Compare the changes that rank 1's batch has made to attributes with rank 0's present values."""
        assignments = [write for write in writes if write.action != "append"]
        self._num_batches += bool(assignments)
        if self._num_batches.bit_count() == 1:
            hashed = [(each, self._hash(each)) for each in assignments]
            self._differing = [(each, own) for each, own in hashed if own != hash_batch(each.value)]
        paths = [write.path for write in writes if write.action == "append"] + [
            each.path for each, _ in self._differing
        ]
        self._example = self._example or next(map(describe, paths), "")

    def check_loss(self, changes_loss: Callable[[list[Write]], bool]) -> None:
        """Reject the module if rank 1's next batch has another loss with its own values, unless a hook reset them."""
        assignments = [each for each, own in self._differing if own == self._hash(each)]
        self._differing = []
        if assignments and changes_loss(assignments):
            names = " or ".join(describe(each.path) for each in assignments)
            reject_difference(
                f"the loss depends on {names}, of which every rank's next batch sees rank 0's value: to carry it from "
                "batch to batch, use --data-parallel 1"
            )

    @run_eagerly
    def log(self, log: Callable[..., None], hook: str, name: str, value: Any, **options: Any) -> None:
        """Log a value. In a hook that has no batch, `sync_dist` reduces it as if all ranks had the same."""
        if hook not in _PER_RANK_HOOKS and isinstance(value, Tensor) and is_synced(options):
            if str(getattr(options["reduce_fx"], "__name__", options["reduce_fx"])).lower() == "sum":
                value = value * self._num_ranks
            if self._example and hook == "on_train_epoch_end":
                warn_of_difference(
                    f"{hook} logs {name!r} with sync_dist=True, but {self._example} covers only rank 0's batches: if "
                    "the value comes from there, log it in training_step with on_epoch=True"
                )
        log(hook, name, value, **options)

    def _hash(self, assignment: Write) -> int:
        return hash_batch(resolve(self._watcher.roots, assignment.path))
