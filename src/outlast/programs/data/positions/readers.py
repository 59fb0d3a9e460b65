"""The loops and generators through which a script reads its loaders.

Their own state, such as a counter or a batch that they have read ahead, can't be saved. A restarted process runs them
again, and their n-th pass is then the one that the earlier process has recorded as their n-th.
"""

import functools
import gc
import inspect
import io
import types
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from outlast.config.context.loop_plan import has_training_loop
from outlast.programs.data.batch_contents import hash_on_host
from outlast.programs.data.positions.loader_pass import LoaderPass
from outlast.programs.data.streams.hidden_state import children_of, reachable
from outlast.utils.user_sources import is_user_module

MARKER = "<outlast reader>"
"""The key of a generator's `Reader` among its frame's variables. A frame has no weak references, and a strong one would
keep the workers of an abandoned pass alive."""
_PLAIN_FIELDS = ("starts", "num_reads", "num_later_items", "read_ahead", "sizes", "path")
_MAX_READ_AHEAD = 64
_SPARE_READS = 2
_MIN_BUFFER_LENGTH = 8
"""A shorter list may be the last batch, which the script is free to change."""
_NUM_HASHED_ITEMS = 64
_MAX_LOADERS = 16
"""How far a reader looks back for an earlier pass over the same loader."""


@dataclass(eq=False)
class Reader:
    """A loop's header, or a generator around a loader."""

    passes: list[LoaderPass] = field(default_factory=list)
    """The passes from which it has read, in the order of their first reads."""
    starts: list[int] = field(default_factory=list)
    """The position of each pass before the first of those reads."""
    num_reads: int = 0
    """The number of its reads, including those that ended a pass."""
    read_ahead: int = 1
    """The most reads that it has made for one of a loop's items. It can't hold more batches than that."""
    entered: dict["Reader", int] = field(default_factory=dict)
    """For a loop, `num_reads` of each generator before the loop first read through it."""
    sizes: set[int] = field(default_factory=set)
    """For a loop, the different numbers of reads for one item, apart from the first item and the ends of passes."""
    num_later_items: int = 0
    """For a generator, how many items `GeneratorCounts` has seen it give after the one for which it last read."""
    path: str = ""
    """For a generator, the variables and attributes that lead to it from the stack, and its function's name."""
    variables: dict[str, Any] = field(default_factory=dict)
    """For a stored generator, the result of `summarize_variables`."""
    stored: "Reader | None" = None
    """The earlier process's reader, while this one is replayed."""

    def __post_init__(self) -> None:
        self.known = dict.fromkeys(self.passes, len(self.passes))
        """Each of the `passes` -> how many of them had begun when it was last read."""
        self.generator: Callable[[], Any] = lambda: None
        """A weak reference to the generator, once it has been found."""
        self.is_read_by_body = False
        """Whether the generator has been advanced outside a loop's header."""
        self._latest_sizes = set[int]()
        self._item = self._num_item_reads = 0

    @property
    def num_recent(self) -> int:
        """How many of the latest reads a replay repeats."""
        return self.read_ahead + _SPARE_READS

    def begin_replay(self, stored: "Reader") -> None:
        """Take over what an earlier process has observed of the reader."""
        self.stored = stored
        self.read_ahead = stored.read_ahead
        self.sizes = stored.sizes

    def count_read(self, record: LoaderPass, position: int, item: int | None) -> None:
        """Count a read from a pass, for a loop's item with a given serial number."""
        if record not in self.known:
            self.passes.append(record)
            self.starts.append(position)
        self.known[record] = len(self.passes)
        self.num_reads += 1
        self.num_later_items = 0
        if item is not None:
            self._num_item_reads = self._num_item_reads + 1 if item == self._item else 1
            self._item = item
            self.read_ahead = min(max(self.read_ahead, self._num_item_reads), _MAX_READ_AHEAD)

    def count_item(self, num_reads: int, is_typical: bool) -> None:
        """Note the number of reads for one of a loop's items. The last items may come out of a wrapper's queue."""
        if num_reads:
            self.sizes |= self._latest_sizes
            self._latest_sizes.clear()
        if is_typical and not self.passes[-1].has_ended:
            (self.sizes if num_reads else self._latest_sizes).add(num_reads)

    def forget_old_passes(self) -> None:
        """Forget each finished pass that is followed by more batches of its loader than the reader can hold."""
        for record in self.passes[-_MAX_LOADERS:]:
            is_needed = record.is_read_again or record.has_waiting_workers or len(self.sizes) > 1 or record.is_kept()
            if record.has_ended and self._count_later_batches(record) >= self.read_ahead and not is_needed:
                record.forget()

    def _count_later_batches(self, record: LoaderPass) -> int:
        """Return how many batches have been read in the passes that succeed a given one.

        A script may create its loader anew for each pass, so any loader with the same description counts. Of passes
        that are read side by side, only one does, because they belong to different loaders.
        """
        count = 0
        index = self.known[record]
        while index < len(self.passes):
            later = self.passes[index]
            if later.description == record.description:
                count += later.count
                index = self.known[later]
            else:
                index += 1
        return count

    def name(self, generator: Any, path: str) -> None:
        """Note the generator that this reader stands for, and where it was found."""
        self.generator = weakref.ref(generator)
        self.path = path

    def is_like(self, stored: "Reader") -> bool:
        """Return whether a replay has reproduced a stored reader, as far as that can be seen."""
        return self.num_reads == stored.num_reads and stored.variables.items() <= self._variables().items()

    def _variables(self) -> dict[str, Any]:
        frame = getattr(self.generator(), "gi_frame", None)
        return summarize_variables(frame) if frame else {}

    def state_dict(self, numbers: dict[Any, int]) -> dict[str, Any]:
        """Return the reader as plain values, given a number for each pass and each generator."""
        return {
            "passes": [numbers[record] for record in self.passes],
            "entered": {numbers[reader]: count for reader, count in self.entered.items() if reader in numbers},
            **{name: getattr(self, name) for name in _PLAIN_FIELDS},
            "variables": self._variables(),
        }

    @classmethod
    def from_state_dict(cls, state: dict[str, Any], objects: list[Any]) -> "Reader":
        """Rebuild a reader from its `state_dict`, given the passes and generators in the order of their numbers."""
        passes = [objects[number] for number in state["passes"]]
        entered = {objects[number]: count for number, count in state["entered"].items()}
        return cls(**(state | {"passes": passes, "entered": entered}))


def outermost_generator(frame: types.FrameType | None, iterator: object) -> types.FrameType | None:
    """Return the frame of the outermost generator through which an iterator is read, given the frame that reads it."""
    # A generator may have passed its iterator to a function, as Accelerate's loader for streams does.
    while frame and not _is_generator(frame):
        frame = frame.f_back
        if frame and not any(each is iterator for each in frame.f_locals.values()):
            return None
    found = None
    while frame and _is_generator(frame) and not has_training_loop(frame.f_code):
        found = frame
        frame = frame.f_back
    return found


def _is_generator(frame: types.FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def summarize_variables(frame: types.FrameType) -> dict[str, Any]:
    """Return the counters and buffers of a user's generator, which show whether a replay has reproduced it."""
    summary = dict[str, Any]()
    for name, value in frame.f_locals.items() if is_user_module(frame.f_globals.get("__name__")) else ():
        if type(value) is int:
            summary[name] = value
        elif isinstance(value, list | deque):
            summary[name] = len(value)
            if len(value) >= _MIN_BUFFER_LENGTH:
                summary[f"{name}[:]"] = hash_on_host([*value][:: len(value) // _NUM_HASHED_ITEMS + 1])
        elif isinstance(value, Tensor):
            summary[name] = (value.numel(), value.storage_offset() if value.layout == torch.strided else 0)
    return summary


def suspended_generators() -> dict[str, Any]:
    """Return the generators that the variables on the stack lead to, by path. A path ends with the function's name."""
    return {
        f"{path} ({value.__qualname__})": value
        for path, value in values_on_stack(enters_iterators=True)
        if isinstance(value, types.GeneratorType) and value.gi_frame and not value.gi_running
    }


def values_on_stack(enters_iterators: bool) -> list[tuple[str, Any]]:
    """Return the nearest objects that the variables on the stack lead to, with their paths.

    Args:
        enters_iterators: Whether to search inside built-in iterators too, such as `enumerate`.
    """
    variables = {f"{scope}.{name}": value for scope, names in _scopes() for name, value in names.items()}

    def children(owner: Any) -> list[tuple[Any, Any]]:
        return [*variables.items()] if owner is variables else members_of(owner, enters_iterators)

    return [(path.removeprefix("0."), value) for path, value in reachable(variables, children=children)]


def reusable_iterators() -> list[Any]:
    """Return the loaders on the stack that are their own iterators, and whose `__iter__` begins a pass."""
    found = list[Any]()
    for _, value in values_on_stack(enters_iterators=False):
        begin = inspect.getattr_static(type(value), "__iter__", None) if issubclass(type(value), Iterator) else None
        # An ordinary iterator only returns itself, so its code names no attribute and no function.
        if type(begin) is types.FunctionType and begin.__code__.co_names and not isinstance(value, io.IOBase):
            found.append(value)
    return found


def members_of(owner: Any, enters_iterators: bool = False) -> list[tuple[Any, Any]]:
    """Return the objects that `values_on_stack` finds directly in another, with their names."""
    if isinstance(owner, type | types.ModuleType | types.FunctionType | types.GeneratorType | io.IOBase):
        return []
    if str(type(owner).__module__).startswith("outlast."):
        return []
    if type(owner).__dictoffset__ and not isinstance(owner, dict):
        own = getattr(owner, "__dict__", {})  # a `TypeVar` doesn't expose its dictionary
        return [*own.items(), *_iterators_of_class(type(owner))]
    if isinstance(owner, Iterator):
        return [*enumerate(gc.get_referents(owner))] if enters_iterators else []
    return children_of(owner)


@functools.lru_cache(4096)
def _iterators_of_class(cls: type) -> list[tuple[str, Any]]:
    """Return the iterators that all instances of a class share, such as an `itertools.count`."""
    # A list, because `issubclass` may add `__annotations__` to a member's class, and an enum is its members' class.
    members = [item for base in cls.__mro__ for item in vars(base).items()]
    return [(name, member) for name, member in members if issubclass(type(member), Iterator)]


def assign_on_stack(path: str, value: Any) -> None:
    """Assign to the variable, the item or the attribute at a path of `values_on_stack`, if its owner exists."""
    parent, _, name = path.rpartition(".")
    scopes = [names for scope, names in _scopes() if scope == parent]
    owner: Any = scopes[-1] if scopes else dict(values_on_stack(enters_iterators=False)).get(parent)
    if scopes or isinstance(owner, dict):
        owner[next((key for key in owner.keys() if str(key) == name), name)] = value  # noqa: SIM118
    elif isinstance(owner, list | deque):
        owner[int(name)] = value
    elif hasattr(owner, "__dict__"):
        vars(owner)[name] = value


def _scopes() -> list[tuple[Any, Any]]:
    """Return the local and the global variables of each frame on the stack with their names, the outermost first."""
    scopes = list[tuple[Any, Any]]()
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if not frame.f_globals.get("__name__", "").startswith("outlast."):
            scopes[:0] = (frame.f_code.co_name, frame.f_locals), (frame.f_globals.get("__name__"), frame.f_globals)
    return scopes


def find_generator(path: str, known_paths: Collection[str]) -> Any | None:
    """Return the generator at a path, or else the only one of the same function that is at none of the known paths."""
    generators = suspended_generators()
    others = [each for other_path, each in generators.items() if other_path not in known_paths]
    similar = [each for each in others if path.endswith(f" ({each.__qualname__})")]
    return generators.get(path, similar[0] if len(similar) == 1 else None)
