"""Detects a map-style dataset or a collate function whose batches depend on what it has loaded before.

If loading a batch changes one of them, the batch is loaded again. A cache gives the same batch, and a position doesn't.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import get_worker_info

from outlast.core.gradients.numerics.rng import GENERATORS
from outlast.programs.data.batch_contents import copy_batch, hash_batch
from outlast.programs.effects.watch import Watch, watch_objects
from outlast.programs.state.tracking.objects import Kind, Scope, c_memory
from outlast.programs.state.tracking.ownership import summarize
from outlast.programs.state.tracking.snapshot import Change, Limits
from outlast.utils.processes.start_methods import default_start_method

NUM_FIRST_READS = 8
"""How many of a process's reads are observed thoroughly."""
_THOROUGH = Limits(objects=500, items=16, length=1_000_000, elements=0, hashed_bytes=1 << 16)
_QUICK = Limits(objects=32, items=4, length=10_000, elements=0, hashed_bytes=None)


class UnrepeatableRead(NamedTuple):
    """The finding that loading a batch again has given another result.

    Attributes:
        names: What the first read has changed.
        has_position: Whether that includes an integer, a queue or an iterator. Otherwise the read may only have
            edited its own samples.
    """

    names: list[str]
    has_position: bool

    def describe(self) -> str:
        """Return the message for the user."""
        return (
            f"the dataset gives other samples when the same index is read again, and reading changes "
            f"{summarize(self.names)}: expected samples that follow from the index, because groups read batches in any "
            "order and sometimes twice; make such changes at the start of an epoch, and not in __getitem__ or "
            "collate_fn, or use an IterableDataset"
        )


class ReadCheck:
    """Observes the reads of one process.

    In a worker, it observes all reads, because nothing there is saved. In the training process, whose other changes
    the run tracks, it observes only the dataset, in the first reads and in the first read of each epoch.
    """

    def __init__(self) -> None:
        self._num_reads = 0
        self._epoch = -1
        self._checked = set[str]()
        """The attributes for which a batch has been loaded again in this epoch."""
        self._unchanged: Watch | None = None
        """The watch from before a worker's last read, if that changed nothing. It serves the next read too."""

    def read(
        self, load: Callable[[], Any], roots: Mapping[str, Any], epoch: int
    ) -> tuple[Any, UnrepeatableRead | None]:
        """Return the batch that `load` gives first, and a finding if its changes to `roots` lead to another one."""
        in_worker = get_worker_info() is not None
        is_new_epoch = epoch != self._epoch
        is_thorough = self._num_reads < NUM_FIRST_READS
        self._num_reads += 1
        self._epoch = epoch
        if is_new_epoch:
            self._checked.clear()
            self._unchanged = None
        if not (in_worker or is_new_epoch or is_thorough):
            return load(), None

        scope = _OwnMemory(follows_code=False, opaque_types=(nn.Module, *GENERATORS))
        watch = partial(watch_objects, roots, scope, _THOROUGH if is_thorough else _QUICK)
        before = self._unchanged or watch()
        self._unchanged = None
        batch = load()
        changes = before.changes()
        if in_worker and not is_thorough and not changes:
            self._unchanged = before
        if not (in_worker or all(change.dataset for change in changes)):
            # The run restores a collator's state, so a cache must not be blamed for the effect of that.
            changes = [change for change in changes if change.dataset and _is_position(change)]
        names = {change.name.partition("[")[0] for change in changes}
        if names <= self._checked:
            return batch, None
        self._checked |= names
        original = copy_batch(batch)  # the next read may edit the same samples
        if not _changes_batch(load, hash_batch(batch), before, watch()):
            return batch, None
        return original, UnrepeatableRead(sorted(names), any(map(_is_position, changes)))


class _OwnMemory(Scope):
    """Omits the memory that other processes may write, and that of a GPU, which a forked worker can't read."""

    def kind_of(self, value: Any) -> Kind:
        if issubclass(type(value), Tensor) and (not value.is_cpu or value.layout != torch.strided or _is_shared(value)):
            return Kind.RESOURCE
        return super().kind_of(value) if c_memory(value) is None else Kind.RESOURCE


def _is_shared(tensor: Tensor) -> bool:
    """Return whether the program has put a tensor into shared memory. A worker that isn't a fork gets all there."""
    is_sent = get_worker_info() is not None and default_start_method() != "fork"
    return tensor.is_shared() and not is_sent


def _changes_batch(load: Callable[[], Any], batch_hash: int, before: Watch, between: Watch) -> bool:
    """Return whether the changes from `before` to `between` make `load` give another batch.

    Counters don't count these reads.
    """
    counters = {change.name for change in before.changes() if type(change.value) is int}
    try:
        if (second_hash := hash_batch(load())) == batch_hash:
            return False
        # Batches that keep differing without any further change have another cause, such as a timestamp.
        return bool(between.collection_changes()) or hash_batch(load()) == second_hash
    except Exception:  # training may never need this batch again
        return False
    finally:
        between.undo(change for change in between.changes() if change.name in counters)


def _is_position(change: Change) -> bool:
    kind = change.entry.kind
    is_refilled = kind is Kind.SEQUENCE and change.action == "fill"
    return type(change.value) is int or is_refilled or kind is Kind.ITERATOR
