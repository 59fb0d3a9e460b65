"""The record of one pass over a loader, from which another process can continue it."""

import dataclasses
import threading
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from outlast.programs.data.batch_contents import tensors_in
from outlast.programs.data.positions.fetching import WorkerState
from outlast.programs.data.positions.inputs import DrawLog, Values, is_same
from outlast.programs.data.streams.state_encoding import decode_state, encode_state

_LOGS = ("sampler_draws", "stream_draws")
_NUM_WATCHED = 4
"""More batches than a wrapper has in its own variables."""


@dataclass(eq=False)
class LoaderPass:
    """One pass over a loader. Once no batch of it can be needed again, `forget` leaves only a summary."""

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
    """The log of the reads of any dataset that has no workers."""
    worker_starts: dict[int, Values] = field(default_factory=dict)
    """The inputs of each persistent worker at the start of the pass, unless that is its first."""
    worker_states: dict[int, WorkerState] = field(default_factory=dict)
    """The state of each worker before `recent`, in the order of their last batches."""
    recent: list[tuple[Values, WorkerState | None]] = field(default_factory=list)
    """For each of the last few batches, the inputs before it and its worker's state after it."""
    hashes: list[str] = field(default_factory=list)
    """The result of `hash_on_host` for each of those batches."""
    is_read_again: bool = False
    """A replay must read all batches, because a wrapper keeps them or depends on their contents."""
    is_cycled: bool = False
    """An `itertools.cycle` in one of the script's variables has kept its batches."""
    spans_steps: bool = False
    """The body of a loop has read from the pass for more than one of that loop's items."""

    def __post_init__(self) -> None:
        self.summary = b""
        """For a forgotten pass, the encoded inputs with which the slow way reads it again, if they are known."""
        self.thread: threading.Thread | None = None
        """The thread that reads the pass ahead of the training's, if any."""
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

    def add(self, inputs: Values, state: WorkerState | None, batch_hash: str, num_recent: int) -> None:
        """Record a read, and keep `num_recent` of them."""
        self.count += 1
        self.recent.append((inputs, state))
        self.hashes = [*self.hashes, batch_hash][-num_recent:]
        if len(self.recent) > num_recent:
            self.worker_states = self.worker_states_at(self.count - num_recent)
            del self.recent[: len(self.recent) - num_recent]

    def hash_of(self, number: int) -> str:
        """Return the hash of the batch with a given number, or "" if it is unknown."""
        index = number - self.count + len(self.hashes)
        return self.hashes[index] if index >= 0 else ""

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

    def has_lost_batches(self) -> bool:
        """Return whether the program holds batches whose random numbers the log has dropped."""
        return self.stream_draws.has_gap and (self.is_cycled or (self.is_read_again and self.is_kept()))

    def change_workers(self, num_workers: int) -> None:
        """Drop the workers' states and the hashes, which are of no use to another number of workers."""
        self.hashes = []
        self.num_workers = num_workers
        self.worker_starts = {}
        self.worker_states = {}
        self.recent = [(inputs, None) for inputs, _ in self.recent]
        if not num_workers:
            self.created = self.restarted or self.created
            self.restarted = None

    def forget(self) -> None:
        """Drop everything but the length and the summary."""
        summary = self.summary
        if self.created is not None and not summary:
            values = {name: getattr(self, name) for name in ("num_workers", "created", "restarted")}
            logs = {name: vars(getattr(self, name).shortened()) for name in _LOGS}
            summary = encode_state(values | logs)
        kept = {"summary": summary, "thread": self.thread}
        vars(self).update(vars(LoaderPass(self.description, self.count, self.has_ended)), **kept)

    def recall(self) -> None:
        """Undo `forget`, as far as the summary allows."""
        if self.created is None and self.summary:
            vars(self).update(_with_logs(decode_state(self.summary)))

    def state_dict(self, present_orders: Values) -> dict[str, Any]:
        """Return the record as plain values, without the orders that are still as they were at its start."""
        if self.created is None:
            return {"description": self.description, "count": self.count, "has_ended": self.has_ended}
        state = {each.name: getattr(self, each.name) for each in dataclasses.fields(self)}
        orders = {name: order for name, order in self.orders.items() if not is_same(order, present_orders.get(name))}
        logs = {name: vars(log) for name, log in state.items() if isinstance(log, DrawLog)}
        return state | logs | {"orders": orders}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> "LoaderPass":
        """Rebuild a record from its `state_dict`."""
        names = {each.name for each in dataclasses.fields(cls)}  # earlier releases had more
        return cls(**_with_logs({name: value for name, value in state.items() if name in names}))


def _with_logs(state: dict[str, Any]) -> dict[str, Any]:
    return state | {name: DrawLog(**state[name]) for name in _LOGS if name in state}
