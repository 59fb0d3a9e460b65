"""The record of one pass over a loader, from which another process can continue it."""

import dataclasses
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from outlast.programs.data.batch_contents import hash_batch, tensors_in
from outlast.programs.data.positions.fetching import WorkerState
from outlast.programs.data.positions.inputs import DrawLog, Values, is_same

_NUM_WATCHED = 4
"""More batches than a wrapper has in its own variables."""


@dataclass(eq=False)
class LoaderPass:
    """One pass over a loader. Once no batch of it can be needed again, `forget` leaves only its length."""

    description: str
    """The loader, in words that are the same in every process."""
    count: int = 0
    """How many batches have been read."""
    has_ended: bool = False
    """A further read has raised `StopIteration`."""
    num_workers: int = 0
    created: Values | None = None
    """The inputs when the iterator and its workers were created. None if the pass hasn't begun, or is forgotten."""
    restarted: Values | None = None
    """The inputs at the start of the pass, if its workers have served an earlier one."""
    ended: Values | None = None
    """The inputs before the read that found the end."""
    orders: Values = field(default_factory=dict)
    """The samplers' lists of indices at the start of the pass."""
    sampler_draws: DrawLog = field(default_factory=DrawLog)
    stream_draws: DrawLog = field(default_factory=DrawLog)
    index_hash: int | None = None
    """A hash of the sampler's latest result, as of the last `state_dict`."""
    worker_starts: dict[int, Values] = field(default_factory=dict)
    """The inputs of each persistent worker at the start of the pass, unless that is its first."""
    worker_states: dict[int, WorkerState] = field(default_factory=dict)
    """The state of each worker before `recent`, in the order of their last batches."""
    recent: list[tuple[Values, WorkerState | None]] = field(default_factory=list)
    """For each of the last few batches, the inputs before it and its worker's state after it."""
    is_read_again: bool = False
    """A replay must read all batches, because a wrapper keeps them or depends on their contents."""
    draws_in_main: bool = False
    """The dataset has drawn random numbers in the training process."""
    spans_steps: bool = False
    """The body of a loop has read from the pass for more than one of that loop's items."""

    def __post_init__(self) -> None:
        self.last_index: Any = None
        """The sampler's latest result, if this process has drawn it for the first time."""
        self.persistent_iterator: Callable[[], Any] = lambda: None
        """A weak reference to the pass's iterator, if its workers are persistent."""
        self._watched = dict[int, list[weakref.ref[Tensor]]]()
        """The tensors of the first batches that this process has read, by the batch's number."""

    @property
    def num_settled(self) -> int:
        """How many batches precede `recent`."""
        return self.count - len(self.recent)

    @property
    def has_waiting_workers(self) -> bool:
        """Whether persistent workers will begin their next pass with the states that they have after this one."""
        return (iterator := self.persistent_iterator()) is not None and iterator.record is self

    def add(self, inputs: Values, state: WorkerState | None, num_recent: int) -> None:
        """Record a read, and keep `num_recent` of them."""
        self.count += 1
        self.recent.append((inputs, state))
        if len(self.recent) > num_recent:
            self.worker_states = self.worker_states_at(self.count - num_recent)
            del self.recent[: len(self.recent) - num_recent]

    def worker_states_at(self, count: int) -> dict[int, WorkerState]:
        """Return the workers' states after `count` batches, which must be 0 or at least `num_settled`."""
        states = dict(self.worker_states) if count else {}
        for _, state in self.recent[: max(count - self.num_settled, 0)]:
            if state:
                states.pop(state["id"], None)
                states[state["id"]] = state
        return states

    def watch(self, number: int, batch: Any) -> None:
        """Note a batch for `is_kept`."""
        if len(self._watched) < _NUM_WATCHED:
            self._watched[number] = [*map(weakref.ref, tensors_in(batch))]

    def is_kept(self) -> bool:
        """Return whether the program still holds the first batches, as `itertools.cycle` does."""
        alive = [tensor() is not None for tensors in self._watched.values() for tensor in tensors]
        is_old = len(self._watched) == _NUM_WATCHED and min(self._watched) < self.num_settled
        return is_old and bool(alive) and all(alive)

    def change_workers(self, num_workers: int) -> None:
        """Drop the workers' states, which are of no use to another number of workers."""
        self.num_workers = num_workers
        self.worker_starts = {}
        self.worker_states = {}
        self.recent = [(inputs, None) for inputs, _ in self.recent]
        if not num_workers:
            self.created = self.restarted or self.created
            self.restarted = None

    def forget(self) -> None:
        """Drop everything but the length."""
        vars(self).update(vars(LoaderPass(self.description, self.count, self.has_ended)))

    def state_dict(self, present_orders: Values) -> dict[str, Any]:
        """Return the record as plain values, without the orders that are still as they were at its start."""
        if self.created is None:
            return {"description": self.description, "count": self.count, "has_ended": self.has_ended}
        if self.last_index is not None:
            self.index_hash = hash_batch(self.last_index)
        state = {each.name: getattr(self, each.name) for each in dataclasses.fields(self)}
        orders = {name: order for name, order in self.orders.items() if not is_same(order, present_orders.get(name))}
        logs = {name: vars(log) for name, log in state.items() if isinstance(log, DrawLog)}
        return state | logs | {"orders": orders}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> "LoaderPass":
        """Rebuild a record from its `state_dict`."""
        logs: dict[str, Any] = {
            name: DrawLog(**state[name]) for name in ("sampler_draws", "stream_draws") if name in state
        }
        return cls(**(state | logs))
