"""What decides a loader's next batch, besides its position: RNG states, and attributes such as a sampler's `epoch`."""

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, Sampler, get_worker_info

from outlast.core.gradients.numerics.rng import generator_states, global_generators, load_generator_states
from outlast.programs.data.generator_search import GeneratorSearch
from outlast.programs.data.streams.hidden_state import children_of, reachable
from outlast.utils.user_sources import is_user_module

Values = dict[Any, Any]
"""The state of each generator by its path, and each number by its owner's path and its name."""
MAX_DRAWS = 256
"""How many entries a `DrawLog` keeps. Each has a few kilobytes."""
_MAX_SHORT_DRAWS = 32
_MAX_INDICES = 1 << 26
"""A sampler's array with more elements is taken for data."""
_MT19937_BYTES = 4 * 625
"""The size of a Mersenne Twister's words and its position among them."""


class LoaderInputs:
    """Reads and assigns the global generators, and the generators and numbers of a loader's parts.

    A number counts only once it has changed. A constant may be something like a file descriptor, which must keep the
    value that this process has given it.

    Args:
        dataset: The dataset, whose paths start with "0".
        others: The other parts, such as the collate function and the sampler.
    """

    def __init__(self, dataset: Any, *others: Any) -> None:
        self._roots = (dataset, *others)
        # In a worker, a flag that changes usually says that this process has opened something.
        self._number_types = (int, float) if get_worker_info() else (int, float, bool)
        self._search()
        self._initial = self._numbers()
        self._known_numpy: tuple[bytes, Any] = (b"", None)
        self._changed = set[tuple[str, str]]()

    def _search(self) -> None:
        self._private = GeneratorSearch(self._roots)
        parts = reachable(*self._roots, children=_parts_of)
        self._owners = {path: part for path, part in parts if type(getattr(part, "__dict__", None)) is dict}

    def refresh(self, num_batches: int = 0) -> None:
        """Look for generators that were created on first use, if `num_batches` is 0 or a power of two."""
        if num_batches & (num_batches - 1) == 0 and not self._private.is_current():
            self._search()

    def read(self) -> Values:
        """Return the present values. They hold no tensor, which a worker would send through shared memory."""
        generators = self._generators()
        values: Values = {"numpy": self._numpy_state(generators.pop("numpy"))}
        for name, state in generator_states(generators).items():
            values[name] = state.numpy() if type(state) is torch.Tensor else state
        for name, number in self._numbers().items():
            if name in self._changed or number != self._initial.get(name):
                self._changed.add(name)
                values[name] = number
        return values

    def initial_numbers(self) -> Values:
        """Return the first values of the numbers that have changed."""
        return {name: self._initial[name] for name in self._changed if name in self._initial}

    def load_initial_numbers(self, numbers: Values) -> None:
        """Adopt another process's `initial_numbers`."""
        self._initial |= numbers
        self._changed.update(numbers)

    def has_all(self, values: Values) -> bool:
        """Return whether all generators in some values exist."""
        self.refresh()
        return {name for name in values if isinstance(name, str)} <= self._generators().keys()

    def load(self, values: Values) -> None:
        """Return to the result of `read`, in which a number that changed only later is missing."""
        self.refresh()
        self.read()
        self.assign(self.initial_numbers() | values)

    def assign(self, values: Values) -> None:
        """Assign some of the values."""
        generators = self._generators()
        states = {name: state for name, state in values.items() if name in generators}
        tensors = {
            name: torch.tensor(state, device="cpu") for name, state in states.items() if isinstance(state, np.ndarray)
        }
        load_generator_states(generators, states | tensors)
        for path, name in (key for key in values if isinstance(key, tuple) and key[0] in self._owners):
            attributes = vars(self._owners[path])
            if type(attributes.get(name, 0)) in self._number_types:
                attributes[name] = values[path, name]

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Context manager after which the values are as they were before it."""
        before = self.read()
        yield
        self.load(before)

    def copy_orders(self) -> Values:
        """Return a copy of the samplers' lists and arrays of numbers, which they may shuffle in place."""
        return {
            (path, name): _copy(value)
            for path, owner in self._owners.items()
            if not path.startswith("0")
            for name, value in vars(owner).items()
            if value is not self._roots[0] and _holds_indices(value)
        }

    def load_orders(self, orders: Values) -> None:
        """Assign some of the results of `copy_orders`."""
        for (path, name), order in orders.items():
            if path in self._owners:
                vars(self._owners[path])[name] = _copy(order)

    def _numpy_state(self, generator: Any) -> Any:
        """Return the state of NumPy's global generator. `get_state` is slow, so it is called only after a change."""
        bits = generator._bit_generator
        if type(bits) is not np.random.MT19937:
            return generator.get_state(legacy=False)
        memory = ctypes.string_at(bits.ctypes.state_address, _MT19937_BYTES)
        known_memory, state = self._known_numpy
        if memory != known_memory or state[3]:  # a cached Gaussian is used up without a change in that memory
            self._known_numpy = (memory, generator.get_state())
        return self._known_numpy[1]

    def _generators(self) -> dict[str, Any]:
        return self._private.generators | global_generators()

    def _numbers(self) -> Values:
        return {
            (path, name): value
            for path, owner in self._owners.items()
            for name, value in vars(owner).items()
            if type(value) in self._number_types
        }


@dataclass
class DrawLog:
    """The inputs of the successive calls of a sampler or a stream, so that the calls can be repeated in one go.

    Training draws from the same generators between two calls. A call gets an entry only if it uses a generator that
    something else has used since the last such call, or if something else has assigned a number.

    Attributes:
        entries: The values to assign before a call, by the call's number.
        num_calls: How many calls have returned.
        has_gap: Entries were dropped from the middle.
    """

    entries: dict[int, Values] = field(default_factory=dict)
    num_calls: int = 0
    has_gap: bool = False
    last: Values = field(default_factory=dict)
    """The values that the calls have left behind."""

    def shortened(self) -> "DrawLog":
        """Return a log of as many calls. Of many entries it has only the first, which is usually that of a shuffle."""
        entries = [*self.entries.items()]
        return DrawLog(dict(entries if len(entries) <= _MAX_SHORT_DRAWS else entries[:1]), self.num_calls)

    def call(
        self,
        number: int,
        function: Callable[[], Any],
        inputs: LoaderInputs,
        is_sampler: bool,
        now: Values | None = None,
    ) -> Any:
        """Make the call with a given number, with the inputs that it first had, or else record them.

        `now` is the result of `inputs.read()`, if the caller has it.
        """
        if number < self.num_calls:
            if number in self.entries:
                inputs.assign(self.entries[number])
            return function()
        before = now or inputs.read()
        result = function()
        self.record(number, before, inputs, is_sampler)
        return result

    def record(self, number: int, before: Values, inputs: LoaderInputs, is_sampler: bool) -> None:
        """Record a call that has just returned, given the result of `inputs.read()` before it."""
        self.num_calls = number + 1
        entry = {}
        for name, value in inputs.read().items():
            if isinstance(name, tuple):  # a dataset's counters change between a sampler's calls, but don't concern it
                is_used = not (is_sampler and name[0].startswith("0"))
            else:
                is_used = not is_same(before.get(name), value)
            if is_used:
                if name in before and not is_same(before[name], self.last.get(name)):
                    entry[name] = before[name]
                self.last[name] = value
        if entry:
            self.entries[number] = entry
        if len(self.entries) > MAX_DRAWS:
            del self.entries[[*self.entries][MAX_DRAWS // 2]]
            self.has_gap = True


def is_same(a: Any, b: Any) -> bool:
    """Return whether two RNG states, numbers or orders are equal."""
    if a is b or type(a) is not type(b):
        return a is b
    if isinstance(a, np.ndarray):
        return a.tobytes() == b.tobytes()
    if isinstance(a, torch.Tensor):
        return torch.equal(a, b)
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(is_same(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple) and any(isinstance(item, np.ndarray | torch.Tensor | list) for item in a[:2]):
        return len(a) == len(b) and all(map(is_same, a, b))
    return a == b


def _parts_of(owner: Any) -> list[tuple[Any, Any]]:
    """Return the datasets, samplers and objects of the user's classes that an object holds, also in lists."""

    def is_part(value: Any) -> bool:
        if isinstance(value, list):
            return bool(value) and not isinstance(value[0], list) and isinstance(value[0], Dataset | Sampler)
        is_users = (callable(value) or hasattr(type(value), "__iter__")) and is_user_module(type(value).__module__)
        return not isinstance(value, torch.nn.Module) and (is_users or isinstance(value, Dataset | Sampler))

    return [(name, value) for name, value in children_of(owner) if is_part(value)]


def _holds_indices(value: Any) -> bool:
    if isinstance(value, list):
        is_flat = all(issubclass(kind, int | np.integer) for kind in set(map(type, value)))
        return is_flat or all(map(_holds_indices, value))
    if isinstance(value, torch.Tensor):
        return value.is_cpu and not value.is_floating_point() and value.numel() <= _MAX_INDICES
    return type(value) is np.ndarray and value.dtype.kind in "iu" and value.size <= _MAX_INDICES


def _copy(order: Any) -> Any:
    if isinstance(order, list) and order and not isinstance(order[0], int | np.integer):
        return [*map(_copy, order)]
    return order.clone() if isinstance(order, torch.Tensor) else order.copy()
