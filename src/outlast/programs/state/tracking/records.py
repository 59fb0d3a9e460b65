"""The stored form of changes. An object that existed when the loop began is stored as its path, and others by value.

Any object whose state is in Python can be stored. Decoding imports no module and calls no constructor that a record
names: it updates an object that this process has, or allocates one of a class that passes `can_create`. A value
is decoded once when it is first encoded, to show that it would come back.

A value is a JSON scalar, or a list that begins with a tag. These tags are added to those of `value_encoding`:

- `initial`, `saved`, `detached`, `id`: an object that every process has, an alias of its memory, or its `id()`.
- `new`, `same`: the first mention of a mutable object, and a later one.
- `secret`: a string that `credentials.conceal` has changed.
- `keep`: something that can't be stored, of which each process has its own.
- `columns`: a long collection, whose items are stored as `columns` describes.

`record_types` has the tags of further types.
"""

import io
import json
import re
import weakref
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property, partial
from itertools import chain
from tempfile import TemporaryDirectory
from types import CellType, FunctionType, MethodType
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor

from outlast.core.checkpoint.serialization import flatten, memory_of
from outlast.core.parallel.devices import encode_device
from outlast.errors import UserError
from outlast.programs.data.positions.observed_iterator import ObservedIterator
from outlast.programs.state.tensor_inventory import has_own_tensors
from outlast.programs.state.tracking import columns, record_types, tables
from outlast.programs.state.tracking.functions import Definitions
from outlast.programs.state.tracking.objects import (
    MISSING,
    Kind,
    assign,
    attributes,
    can_create,
    fill,
    holds_resource,
    kind_of_class,
    raw_memory,
)
from outlast.programs.state.tracking.ownership import ClockReadings
from outlast.programs.state.tracking.record_types import DECODERS, KEEP, Place, can_create_subclass, is_blank
from outlast.programs.state.tracking.snapshot import (
    KEYED,
    MAX_HASHED_BYTES,
    Change,
    Entry,
    Snapshot,
    array_hash,
    is_equal_array,
    is_exhausted,
    is_own_iterator,
    is_same,
    member,
)
from outlast.programs.state.value_encoding import (
    FACTORIES,
    MAX_INLINE_ELEMENTS,
    Decoder,
    Encoder,
    UnsupportedValue,
    assemble,
    split,
)
from outlast.utils.messages import credentials
from outlast.utils.stored_types import SCALARS

ITERATOR = "holds an iterator"
SECRET = "holds a credential"
_MAX_SETTINGS = 256
"""A dictionary with more items is data, such as a vocabulary, whose keys don't name credentials."""
_MIN_REORDERED = 500_000
"""From this length on, even a list of numbers or strings is stored as a permutation of its initial items."""
_MUTABLE = ("list", "deque", "set", "dict", "OrderedDict", "defaultdict")
_ALWAYS_REBUILT = frozenset({list, deque, set, dict, np.ndarray, Tensor})
_UNSUPPORTED = (UnsupportedValue, UserError, TypeError, ValueError, NotImplementedError)
_HOOKS = re.compile(r"\._\w+_hooks(\[\d+\])?$")
"""Matches the names of the dictionaries in which PyTorch keeps an optimizer's hooks, and of their items."""
_REGISTERED = re.compile(r'\["(function|method|partial)", |\["object", "[^"]*(optim|sched)', re.IGNORECASE)
_Mention = tuple[Any, list[Any], dict[Kind, str]]
"""A new object, what refers to it, and the problems in it."""


class Record(NamedTuple):
    """One stored change.

    Attributes:
        name: The name of what has changed.
        text: Its path, action and value as JSON, or "" if it isn't stored.
        tensors: The large tensors that the text refers to.
        problem: Why a new process can't rebuild the value, if so. A process that has made a similar one updates it.
        is_optional: Whether it is a resource, a secret, an exhausted iterator, or a variable whose absence Python would
            report.
        is_in_place: Whether the object with that name has changed, as opposed to being replaced.
    """

    name: str
    text: str
    tensors: Sequence[Tensor] = ()
    problem: str = ""
    is_optional: bool = False
    is_in_place: bool = False

    @classmethod
    def unstored(cls, change: Change, problem: str = "") -> "Record":
        """Return a record that only says that something has changed."""
        return cls(change.name, "", problem=problem, is_in_place=change.key is MISSING)

    @property
    def subject(self) -> tuple[str, bool]:
        """The `Change.subject` of the recorded change."""
        return self.name, self.is_in_place

    @property
    def may_be_registered(self) -> bool:
        """Whether the value holds a function, an optimizer or a scheduler, to which a framework may refer too."""
        return bool(_REGISTERED.search(self.text))

    def digest(self) -> str:
        """Return a short hash of the value."""
        hashes = [array_hash(t, MAX_HASHED_BYTES * t.is_cpu) for t in self.tensors if not isinstance(t, DTensor)]
        return xxhash.xxh32_hexdigest(f"{self.text}{hashes}".encode())


class _NamedSecret(NamedTuple):
    """Stands for a string that may be secret by its name, which the encoder of a nested value wouldn't know."""

    name: str
    text: str


class _References:
    """The objects that every process has: those of a snapshot, and those in `saved`, by name."""

    def __init__(self, snapshot: Snapshot, saved: Mapping[str, Any]) -> None:
        self.snapshot = snapshot
        self._saved = saved
        self._saved_names = {id(value): name for name, value in saved.items()}
        self.definitions = Definitions(snapshot.scope)


class RecordWriter(_References, Encoder):
    """Encodes the changes since a snapshot.

    Args:
        snapshot: The snapshot.
        saved: The objects of the training state, by name.
        clocks: Recognizes readings of the process's clocks.
        at: A later snapshot whose contents are stored instead of the present ones.
        verified: The results of earlier round trips, by name and types. New ones are added.
    """

    def __init__(
        self,
        snapshot: Snapshot,
        saved: Mapping[str, Any],
        clocks: ClockReadings,
        at: Snapshot | None,
        verified: dict[Any, str],
    ) -> None:
        super().__init__(snapshot, saved)
        self._at = at
        self._cell: CellType | None = None
        self._clocks = clocks
        self._verified = verified
        credentials.remember_process()
        self._earlier = dict[int, _Mention]()
        self._in_columns = list[tuple[str, dict[int, int]]]()
        """For each record that has columns, its name and the numbers of their mutable items, by id."""
        self._kept_alive = list[Sequence[Any]]()
        self._originals: dict[tuple[str, int], Any] = {}
        self._trial = TrialReader(snapshot, saved, self._originals)
        self._num_mentioned = Counter[str]()
        """How many objects each name's records have numbered. A variable and its initial object share a name."""

    def write_all(self, changes: Sequence[Change]) -> list[Record]:
        """Return the records of some changes, in which overlapping tensors and arrays are views of one."""
        records = [*map(self.write, changes)]
        if "_memory" not in vars(self) or not self._memory.owners:
            return records
        self._num_mentioned = Counter[str]()
        self._earlier = {}
        self._in_columns = []
        return [*map(self.write, changes)]

    def write(self, change: Change) -> Record:
        """Return the record of a change."""
        entry = change.entry
        action = change.action
        value = change.value
        text = ""
        self._begin_record(change.name, is_history=entry.kind is Kind.SEQUENCE)
        try:
            path = self.encode(change.path)
            if entry.kind is Kind.OPAQUE:
                value = entry.value
                plain = self._whole(value)
            elif value is MISSING:
                plain = self._unsupported(entry.value, entry.kind)
            elif entry.kind is Kind.ARRAY:
                plain = self.encode_elements(value.detach() if isinstance(value, Tensor) else value)
            elif action == "append":  # a restarted script may have loaded a longer list from a file of its own
                plain = self.encode((len(entry.contents), value))
            elif entry.kind is Kind.SEQUENCE:
                action, plain = "reorder", self.encode(_reordered(entry.contents if action == "fill" else (), value))
            elif entry.kind is Kind.DICT and change.key is MISSING and ObservedIterator in map(type, value.values()):
                # As in a variable, each process keeps its own iterator over a loader, which a resume moves.
                rest = _without_loader_iterators(value)
                plain = self.encode((rest, [key for key in value if key not in rest]))
                action = "fill around"
            elif entry.kind in (Kind.DICT, Kind.SET) and change.key is MISSING:
                plain = self.encode(dict(value) if entry.kind is Kind.DICT else set(value))
                action = "fill"
            else:
                plain = self._member(self._name, value, change.old)
            action = "buffer" if change.key in attributes(entry.value).get("_buffers", ()) else action
            text = "" if value is MISSING else json.dumps([path, action, plain])
            self._earlier |= self._seen
        except Exception as e:
            self._problems = {Kind.VALUE: _describe_failure(value, e)}
            self.tensors = []
            self._numbers.clear()
        problem = self._problems.get(Kind.ITERATOR) or next(iter(self._problems.values()), "")
        if text and not problem and self._seen and (problem := self._round_trip(change, text)):
            self._problems[Kind.OPAQUE] = problem
        is_resource = [*self._problems] == [Kind.RESOURCE] and self._is_resource(value)
        is_temporary = is_exhausted(value) or (change.is_new_variable and bool(text) and problem != ITERATOR)
        is_optional = is_resource or is_temporary or problem == SECRET
        return Record(self._name, text, self.tensors, problem, is_optional, change.key is MISSING)

    def _begin_record(self, name: str, is_history: bool) -> None:
        self._problems = dict[Kind, str]()
        self.tensors = []
        self._name = name
        self._seen = dict[int, _Mention]()
        self._numbers = dict[int, int]()
        self._has_columns = False
        self._is_history = is_history

    def _round_trip(self, change: Change, text: str) -> str:
        """Decode a value whose name has new types, as a restarted process would. Return what is wrong, if anything."""
        name = change.entry.name if change.entry.kind is Kind.DICT else self._name
        key = name, frozenset(type(value) for value, *_ in self._seen.values())
        if self._has_columns and key[1] <= _ALWAYS_REBUILT:
            return ""
        if key not in self._verified:
            lost = self._trial.first_lost(change, json.loads(text)[2], self.tensors)
            self._verified[key] = "" if lost is MISSING else f"holds an object of type {type(lost).__name__}"
        return self._verified[key]

    def _is_resource(self, value: Any, depth: int = 2) -> bool:
        """Return whether a value belongs to the process, or is a collection of such values."""
        if (kind := self.snapshot.scope.kind_of(value)) in (Kind.SEQUENCE, Kind.SET, Kind.DICT) and depth:
            if kind is Kind.DICT:
                parts = self.snapshot.scope.members(value, kind).values()
            else:
                parts = self.snapshot.view(value).contents or ()
            return all(part is None or self._is_resource(part, depth - 1) for part in parts)
        # A library's object with a file or a lock is state only if the program began with a similar one.
        is_new_handle = self.snapshot.scope.is_in_library(value) and type(value) not in self._initial_classes
        return kind is Kind.RESOURCE or is_own_iterator(value) or (is_new_handle and holds_resource(value))

    @cached_property
    def _initial_classes(self) -> set[type]:
        return {type(entry.value) for entry in self.snapshot.entries.values() if entry.kind is Kind.OBJECT}

    def _member(self, name: str, value: Any, initial: Any = None) -> Any:
        if type(value) is str:
            return self._text(value, name)
        if self._is_history or not (reading := self._clocks.describe(name, value, initial)):
            return self.encode(value)
        return record_types.encode_clock(self, value, *reading)

    def _integer(self, value: int) -> Any:
        """Return an integer as JSON. If it is the `id()` of an object that every process has, it follows that."""
        if value in self._saved_names:
            return ["id", self._saved_names[value]]
        known = self.snapshot.entries.get(value)
        path = [owner.key for owner in known.owners] if known else []
        # An object that is found under its own id has no path in another process.
        if path and all(type(key) is str or (type(key) is int and key not in self.snapshot.entries) for key in path):
            return ["id", path]
        return value

    def encode_attribute(self, name: str, value: Any) -> Any:
        """Return an attribute of a new object as JSON."""
        return self._member(f"{self._name}.{name}", value)

    def encode_cell(self, cell: CellType) -> Any:
        """Return a closure's cell as JSON, without its contents, which the function's encoder adds."""
        self._cell = cell
        return self.encode(cell)

    def encode(self, value: Any) -> Any:
        """Return a value as JSON. A part that can't be stored is marked, so that the loading process keeps its own."""
        if type(value) is str:
            return self._text(value)
        if type(value) is _NamedSecret:
            return self._text(value.text, value.name)
        if type(value) in SCALARS:
            return self._integer(value) if type(value) is int else value
        if (name := self._saved_names.get(id(value))) and not isinstance(value, nn.Module):
            return ["saved", name]
        if (known := self.snapshot.entries.get(id(value))) and type(value) is not tuple:
            return ["initial", [self.encode(owner.key) for owner in known.owners]]
        if seen := self._seen.get(id(value)) or self._earlier.get(id(value)):
            self._problems |= seen[2]
            return seen[1]
        for name, numbers in self._in_columns:
            if id(value) in numbers:
                self._originals[name, numbers[id(value)]] = value
                return ["same", name, numbers[id(value)]]
        kind = self.snapshot.scope.kind_of(value)
        kind = Kind.RESOURCE if kind is Kind.OBJECT and self._is_resource(value) else kind
        outer, self._problems = self._problems, {}
        sizes = len(self.tensors), len(self._seen), len(self._numbers)
        try:
            if kind is Kind.VALUE or isinstance(value, tuple):
                return self._immutable(value)
            number = self._num_mentioned[self._name]
            self._num_mentioned[self._name] += 1
            self._seen[id(value)] = value, ["same", self._name, number], self._problems
            self._originals[self._name, number] = value
            plain = self._mutable(value, kind)
            if plain[0] in record_types.INDIVISIBLE and any(each != SECRET for each in self._problems.values()):
                raise UnsupportedValue
            return ["new", number, plain]
        except RecursionError:
            raise
        except Exception as e:
            self._discard_parts(*sizes)
            self._seen[id(value)] = value, self._unsupported(value, kind), self._problems
            if not isinstance(e, _UNSUPPORTED):
                self._problems[kind] = _describe_failure(value, e)
            return KEEP
        finally:
            outer |= self._problems
            self._problems = outer

    def _discard_parts(self, num_tensors: int, num_seen: int, num_numbers: int) -> None:
        """Forget the parts of a value that isn't stored after all, so that no later value refers to them."""
        del self.tensors[num_tensors:]
        while len(self._seen) > num_seen:
            self._seen.popitem()
        while len(self._numbers) > num_numbers:
            self._numbers.popitem()

    def _text(self, text: str, name: str = "") -> Any:
        concealed = credentials.conceal(text, name)
        if credentials.lacks_secret(text) or (concealed != text and credentials.is_withheld(text, concealed)):
            self._problems[Kind.VALUE] = SECRET
        if concealed != text:
            return ["secret", concealed]
        return record_types.encode_text(text) if self.snapshot.scope.relocates_paths else text

    def _unsupported(self, value: Any, kind: Kind) -> list[str]:
        kind = Kind.RESOURCE if is_own_iterator(value) else kind
        self._problems[kind] = ITERATOR if kind is Kind.ITERATOR else f"holds an object of type {type(value).__name__}"
        return KEEP

    def _immutable(self, value: Any) -> Any:
        try:
            return Encoder.encode(self, value)
        except UnsupportedValue:
            if tables.is_from_pandas(value):
                return record_types.encode_pandas(self, value)
            if isinstance(value, torch.device):
                return record_types.encode_torch_device(value)
            if not isinstance(value, int):
                raise
            return record_types.encode_int(value)

    def _mutable(self, value: Any, kind: Kind) -> Any:
        """Return a mutable object as JSON, in the form for its type."""
        cls = type(value)
        if kind is Kind.ARRAY:
            return self._array(value)
        if cls is weakref.ref and (isinstance(value(), Tensor) or id(value()) in self._seen):
            return record_types.encode_weakref(self, value)
        if issubclass(cls, np.dtype):
            return record_types.encode_dtype(value)
        if record_types.is_csv_writer(value):
            return record_types.encode_csv_writer(self, value)
        if cls in record_types.DICT_VIEWS:
            return record_types.encode_dict_view(self, value)
        if cls is TemporaryDirectory:
            return record_types.encode_temporary_directory(value)
        if record_types.is_reduction(value):
            return record_types.encode_reduction(value)
        if value is self._cell:
            return ["cell"]
        if cls in (FunctionType, MethodType, partial) or issubclass(cls, type):
            if _HOOKS.search(self._name):  # the script registers a hook again, under another handle
                raise UnsupportedValue
            return record_types.encode_code(self, value)
        if kind is Kind.OPAQUE or tables.is_from_pandas(value):
            return self._whole(value)
        return self._with_members(value, kind)

    def _with_members(self, value: Any, kind: Kind) -> Any:
        """Return a collection, a generator or an object, whose members are tracked."""
        cls = type(value)
        contents = self.snapshot.view(value, self._at, kind).contents
        if contents is None or kind is Kind.VARIABLES:
            raise UnsupportedValue
        if self.snapshot.scope.is_imported_late(cls.__module__):
            self._problems[kind] = f"holds an object of type {cls.__name__}, whose module training has imported"
        for key, secret in secret_members(kind, contents):
            credentials.remember(name := f"{self._name}.{key}", secret, is_initial=False)
            if kind is Kind.DICT:  # an object's attributes are encoded with their names
                contents = {**contents, key: _NamedSecret(name, secret)}
        if kind is not Kind.OBJECT and can_create_subclass(cls):
            return record_types.encode_subclass(self, value, contents)
        if kind is Kind.GENERATOR:
            return record_types.encode_generator(self, value, contents)
        if cls is defaultdict and value.default_factory not in FACTORIES.values():
            return record_types.encode_with_factory(self, value, contents)
        if kind is not Kind.OBJECT:
            head, parts = split(value, contents)
            if len(contents) >= columns.MIN_LENGTH and head[0] != "derived":
                return self._columns(head, contents)
            return [*head, [*map(self.encode, parts)]]
        return self._object(value, contents)

    def _object(self, value: Any, contents: Any) -> Any:
        """Return an object as its `__getstate__` describes it, or else with its attributes."""
        cls = type(value)
        if cls.__module__ == "builtins":
            raise UnsupportedValue
        hidden = self.snapshot.scope.hidden_attributes(value)
        if record_types.has_state_methods(cls, self.snapshot.scope) and not self._can_store(contents | hidden, value):
            state = value.__getstate__()
            if self._can_store({"state": state}, value):
                return record_types.encode_state(self, value, state)
        if self._can_recreate(value, hidden):
            return record_types.encode_object(self, value, contents | hidden, is_complete=True)
        self._unsupported(value, Kind.OBJECT)
        return record_types.encode_object(self, value, contents, is_complete=False)

    def _whole(self, value: Any) -> list[Any]:
        """Return a table, a byte array or a text buffer, which have no members that are tracked."""
        if type(value) is io.StringIO:
            return record_types.encode_text_buffer(self, value)
        if tables.is_from_pandas(value):
            return record_types.encode_pandas(self, value)
        if (memory := raw_memory(value)) is None:
            raise UnsupportedValue
        return record_types.encode_memory(self, value, memory)

    def _columns(self, head: Sequence[Any], contents: Any) -> list[Any]:
        """Return a long collection with a column of its items, or one of its keys and one of its values."""
        self._has_columns = True
        encoder = columns.ColumnEncoder(self)
        if isinstance(contents, dict):
            return ["columns", head, [encoder.encode([*contents]), encoder.encode([*contents.values()])]]
        column = encoder.encode(contents if type(contents) is list else [*contents])
        # In the ordinary form, the items may update those that the loading process has at their places.
        return [*head, column[1]] if column[0] == "each" else ["columns", head, [column]]

    def known_ids(self, ids: Mapping[int, Any]) -> set[int]:
        """Return those of some objects that are stored as references, or with their contents in the later snapshot."""
        later = self._at.entries if self._at else {}
        in_columns = (numbers for _, numbers in self._in_columns)
        groups = (self._saved_names, self.snapshot.entries, later, self._seen, self._earlier, *in_columns)
        return {key for group in groups for key in ids.keys() & group.keys()}

    def next_number(self) -> int:
        """Return the number that the next new object gets."""
        return self._num_mentioned[self._name]

    def add_numbers(self, numbers: dict[int, int], items: Sequence[Any]) -> None:
        """Note that a column has some new objects, with consecutive numbers from `next_number` on, by id."""
        self._num_mentioned[self._name] += len(numbers)
        self._kept_alive.append(items)
        if self._numbers:
            self._numbers |= numbers
        else:
            self._numbers = numbers
            self._in_columns.append((self._name, numbers))

    def has_saved_id(self, numbers: Sequence[int]) -> bool:
        """Return whether one of some integers is the `id()` of an object of the training state."""
        return not self._saved_names.keys().isdisjoint(numbers)

    def has_own_memory(self, array: Any) -> bool:
        """Return whether a tensor or array overlaps none that is stored, or that every process has."""
        return self._memory.base_of(array) is None

    def is_plain_record(self, value: Any) -> bool:
        """Return whether all instances of an object's class are described by their `__dict__`."""
        cls = type(value)
        is_users = self.snapshot.scope.is_users(cls.__module__) and not issubclass(cls, (*self.snapshot.scope.filters,))
        has_other_state = any(vars(base).get("__slots__") for base in cls.__mro__) or not cls.__dictoffset__
        is_helper = kind_of_class(cls) or callable(value) or hasattr(cls, "state_dict") or hasattr(cls, "__setstate__")
        return is_users and not (has_other_state or is_helper) and can_create(cls)

    def _can_recreate(self, value: Any, hidden: Mapping[str, Any]) -> bool:
        """Return whether decoding may build a complete copy of an object, which includes the `hidden` attributes."""
        is_saved = id(value) in self._saved_names
        if isinstance(value, nn.Module):
            if value._forward_hooks or value._forward_pre_hooks or value._backward_hooks or value._backward_pre_hooks:
                return False
            # The model's tensors are loaded before its new layers would be built, so those must have none of their own.
            is_saved = is_saved and has_own_tensors(value)
        return can_create(type(value)) and not is_saved and (not hidden or self._can_store(hidden, value))

    def _can_store(self, members: Mapping[str, Any], owner: Any) -> bool:
        """Return whether some attributes of an object can be encoded completely. This writer's state doesn't change."""
        trial = RecordWriter(self.snapshot, self._saved, self._clocks, self._at, self._verified)
        trial._known_memory = self._known_memory  # or each trial would examine the whole snapshot again
        trial._begin_record(self._name, is_history=True)
        trial._earlier = self._earlier | self._seen
        trial._earlier[id(owner)] = owner, KEEP, {}
        trial._in_columns = [*self._in_columns]
        for name, each in members.items():
            if name != "__class__":
                trial.encode(each)
        return not trial._problems

    def _array(self, value: Any) -> Any:
        """Return a tensor or array as an alias of a saved tensor, as a view of another one, or by its elements."""
        if record_types.is_python_tensor(value):
            return record_types.encode_python_tensor(self, value)
        is_dense_tensor = isinstance(value, Tensor) and value.layout is torch.strided and not value.is_nested
        if is_dense_tensor and (name := self._saved_memory.get(memory_of(value.detach()))):
            return ["detached", name]
        then = self._at.entries.get(id(value)) if self._at else None
        elements = value if then is None or then.contents is None else then.contents
        plain = self._view(value) or self.encode_elements(elements)
        if isinstance(value, Tensor) and (type(value) is nn.Parameter or (value.requires_grad and value.is_leaf)):
            return record_types.encode_leaf(value, plain)
        return plain

    def _view(self, value: Any) -> list[Any] | None:
        """Return a tensor or array as a view of one that a restart has too, or None if it has its memory alone."""
        base, layout = self._memory.base_of(value) or (None, None)
        if base is not None and layout is None:
            self._problems[Kind.ARRAY] = "shares a part of its memory with another tensor or array"
        return None if layout is None else record_types.encode_view(self, base, layout)

    @cached_property
    def _memory(self) -> Any:
        from outlast.programs.state.tracking.views import SharedMemory

        return SharedMemory(self._known_memory)

    @cached_property
    def _known_memory(self) -> dict[Any, list[Any]]:
        from outlast.programs.state.tracking.views import by_allocation

        return by_allocation([*self._saved.values(), *(entry.value for entry in self.snapshot.entries.values())])

    def encode_elements(self, value: Any) -> Any:
        """Return the elements of a tensor or array as JSON."""
        if isinstance(value, np.ndarray):
            if value.dtype.kind == "O" or value.dtype.names or isinstance(value, np.ma.MaskedArray):
                return record_types.encode_array_by_parts(self, value)
            if value.size <= MAX_INLINE_ELEMENTS or value.dtype.kind not in "biuf":
                return Encoder.encode(self, value)
            return record_types.encode_array(self, value)
        flatten(value := value.detach(), "", {})  # raises for what a checkpoint can't hold
        if isinstance(value, DTensor) or value.layout is not torch.strided:
            self.tensors.append(value)
            return ["large tensor", encode_device(value.device)]
        return Encoder.encode(self, value)

    @cached_property
    def _saved_memory(self) -> dict[Any, str]:
        dense = {name: t for name, t in self._saved.items() if isinstance(t, Tensor) and t.layout is torch.strided}
        return {memory_of(t.detach()): name for name, t in dense.items() if t.numel()}


class RecordReader(_References):
    """Applies records to this process's objects. See `RecordWriter` for the arguments."""

    def __init__(self, snapshot: Snapshot, saved: Mapping[str, Any]) -> None:
        super().__init__(snapshot, saved)
        self._decoded = dict[tuple[str, int], Any]()
        self._used = set[int]()
        self._referred_to = set[int]()
        self.factories: list[Any] = []
        """The factories of the default dictionaries that enclose the value which is being decoded."""
        self.lacking_secrets = set[str]()
        """The names of the records that have put a placeholder into a collection or an object."""
        self.undecoded = set[str]()
        """The names of the records whose object this process has, but whose value it couldn't rebuild."""

    def has_used(self, value: Any) -> bool:
        """Return whether an object already stands for a decoded value."""
        return id(value) in self._used

    def decoded_objects(self) -> Collection[Any]:
        """Return the mutable objects that the records have created or updated."""
        return self._decoded.values()

    def on_created(self, first_number: int, items: Sequence[Any]) -> None:
        """Note the mutable items of a column, to which other values may refer."""
        self._decoded.update(((self._name, number), item) for number, item in enumerate(items, first_number))

    def apply(self, record: Record) -> bool:
        """Make a recorded change. Return False if this process lacks the object, or a part that isn't stored."""
        self._name = record.name
        self._decoder = Decoder(record.tensors)
        path, action, plain = json.loads(record.text)
        entry = None
        try:
            *path, key = (*self.decode(path), *([] if action in ("set", "buffer", "delete") else [MISSING]))
            entry = self.snapshot.entry_of(self.snapshot.resolve(path))
            if entry.kind is Kind.VALUE or entry.value is MISSING:
                return False
            self._apply(entry, action, key, plain)
        except (UnsupportedValue, UserError, LookupError, TypeError, ValueError, AttributeError):  # an edited program
            if entry is not None and not _is_unrevealable(plain):
                self.undecoded.add(record.name)
            return False
        return True

    def _apply(self, entry: Entry, action: str, key: Any, plain: Any) -> None:
        target = entry.value
        initial = entry.contents
        self.factories = [entry.value.default_factory] if isinstance(entry.value, defaultdict) else []
        if action == "append":
            length, items = self.decode(plain, (None, [*target][len(initial) :]))
            fill(target, [*initial[:length], *items])
        elif action == "reorder":
            known = set(map(id, initial or ()))
            positions, items = self.decode(plain, (None, [item for item in target if id(item) not in known]))
            new = iter(items)
            fill(target, [next(new) if i < 0 else initial[i] for i in positions.tolist()])
        elif action == "fill":
            # `fill` copies an array's numbers itself, and a further copy could exhaust the memory.
            self._decoder.copies = entry.kind is not Kind.ARRAY or getattr(target.dtype, "hasobject", False)
            fill(target, self.decode(plain, dict(target) if entry.kind is Kind.DICT else target))
        elif action == "fill around":
            own = dict(target)
            rest, kept_keys = self.decode(plain, (_without_loader_iterators(own), None))
            fill(target, rest | {each: own[each] for each in kept_keys if each in own})
        elif _is_unrevealable(plain):
            raise UnsupportedValue  # the process's own value is of more use than a placeholder
        else:
            present = member(self.snapshot.view(target, kind=entry.kind), key)
            if (value := MISSING if action == "delete" else self.decode(plain, present)) is not present:
                if action == "buffer" and present is MISSING:
                    target.register_buffer(key, None, persistent=False)
                assign(target, key, value)

    def _is_new(self, present: Any) -> bool:
        is_initial = id(present) in self.snapshot.entries or id(present) in self.snapshot.hashed_ids
        return present is not MISSING and present is not None and not is_initial

    def decode(self, plain: Any, present: Any = MISSING, created: Callable[[Any], Any] = id) -> Any:
        """Rebuild a value. The `present` one at its place is kept if it is equal, because others may refer to it."""
        if type(plain) is not list:
            return plain
        is_new = self._is_new(present)
        is_free = is_new and id(present) not in self._used and id(present) not in self._saved_names
        match plain:
            case ["new", number, inner]:
                key = self._name, number
                value = self._decoded[key] = self.decode(inner, present, lambda new: self._decoded.update({key: new}))
                self._used.add(id(value))
                return value
            case ["same", name, number]:
                self._referred_to.add(id(self._decoded[name, number]))
                return self._decoded[name, number]
            case ["initial", path] if (value := self.snapshot.resolve([*map(self.decode, path)])) is not MISSING:
                return value
            case ["id", list(path)]:
                return id(self.snapshot.resolve(path))
            case ["saved" | "id" | "detached" as how, name]:
                return {"saved": lambda each: each, "id": id, "detached": Tensor.detach}[how](self._saved[name])
            case ["secret", concealed]:
                return self._secret(concealed, present)
            case ["keep"] if is_new and type(present) not in SCALARS:
                return present
            case ["keep"] | ["initial", _]:
                raise UnsupportedValue
            case ["large tensor", True] | ["array", ["large tensor", True]] if is_free and self._is_next(
                present, plain
            ):
                self._decoder.tensors.popleft()
                return present
            case [str(tag), *fields] if tag in DECODERS:
                return DECODERS[tag](self, Place(present, is_new, is_free, created), *fields)
            case ["columns", head, encoded]:
                return self._collection(
                    head, lambda: self._interleaved(encoded), Place(present, is_new, is_free, created)
                )
            case [*head, list(items)]:
                place = Place(present, is_new, is_free, created)
                return self._collection(head, lambda: self._parts(items, present), place)
            case _:
                value = self._decoder.decode(plain)
                if isinstance(present, DTensor) and type(value) is Tensor:  # saved by an unsharded group
                    value = distribute_tensor(value, present.device_mesh, present.placements, src_data_rank=None)
                return present if is_free and is_equal_array(present, value) else value

    def _is_next(self, present: Any, plain: Sequence[Any]) -> bool:
        """Return whether a value equals the next large tensor or array on the host, which then needn't be copied."""
        stored = self._decoder.tensors[0]
        return stored.is_cpu and is_equal_array(present, stored.numpy() if plain[0] == "array" else stored)

    def _secret(self, concealed: str, present: Any) -> str:
        """Return a concealed string. Without its secret, that is the process's own at its place, or the placeholder."""
        if not credentials.has_placeholder(text := credentials.reveal(concealed)):
            return text
        self.lacking_secrets.add(self._name)
        return present if type(present) is str and credentials.has_secret(present) else text

    def _interleaved(self, encoded: Sequence[columns.Column]) -> list[Any]:
        return [*chain.from_iterable(zip(*[columns.decode_column(self, each) for each in encoded], strict=True))]

    def _parts(self, items: Sequence[Any], present: Any) -> list[Any]:
        own = _ordered_parts(present)
        return [self.decode(item, own[i] if i < len(own) else MISSING) for i, item in enumerate(items)]

    def _collection(self, head: Sequence[Any], decode_parts: Callable[[], list[Any]], place: Place) -> Any:
        """Rebuild a collection. A mutable one is created before its parts, because they may refer to it."""
        present = place.present
        is_reused = place.is_free and isinstance(present, list | dict | set) and is_blank(present)
        empty = assemble(head, []) if head[0] in _MUTABLE else None
        if empty is not None:
            place.on_created(present if is_reused and type(empty) is type(present) else empty)
        value = assemble(head, parts := decode_parts())
        if type(value) is type(present) and is_reused:
            fill(present, value)
            attributes(present).update(attributes(value))
            return present
        # The parts of a derived collection are its contents and its attributes.
        is_comparable = place.is_free and isinstance(present, list | tuple | dict) and head[0] != "derived"
        if is_comparable and type(value) is type(present) and id(empty) not in self._referred_to:
            own = _ordered_parts(present)
            if len(own) == len(parts) and all(map(is_same, own, parts)):
                return present
        if empty is None:
            return value
        fill(empty, value)
        return empty


class TrialReader(RecordReader):
    """Rebuilds a value without changing the program: it copies no large tensor, and runs no factory or finalizer."""

    def __init__(self, snapshot: Snapshot, saved: Mapping[str, Any], originals: Mapping[tuple[str, int], Any]) -> None:
        super().__init__(snapshot, saved)
        self._originals = originals

    def first_lost(self, change: Change, plain: Any, tensors: Sequence[Tensor]) -> Any:
        """Return a part of a change's value that can't be rebuilt or comes back as another type, or `MISSING`."""
        self._name = change.name
        self._decoder = Decoder(())
        self._tensors = iter(tensors)
        target = change.entry.value
        self.factories = [target.default_factory] if isinstance(target, defaultdict) else []
        self._lost = MISSING
        try:
            self.decode(plain, change.entry.contents if change.action == "fill" else change.old)
        except Exception:  # also from the user's `__hash__`
            return change.value if self._lost is MISSING else self._lost
        return MISSING

    def _is_new(self, present: Any) -> bool:
        return False

    def decode(self, plain: Any, present: Any = MISSING, created: Callable[[Any], Any] = id) -> Any:
        match plain:
            case ["large tensor", _]:
                return next(self._tensors, torch.empty(0, device="cpu")).detach()
            case ["with factory", ["keep"], _] if self.factories and not isinstance(present, defaultdict):
                return super().decode(plain, defaultdict(dict))
            case ["same", name, number]:
                return self._originals[name, number]
            case ["new", number, ["state", _, state]]:
                self.decode(state)
                return self._originals[self._name, number]
            case ["new", number, ["function", _, _, contents, members]]:  # it would be tied to the program's cells
                for part in (*contents.values(), members):
                    self.decode(part)
                return self._originals[self._name, number]
            case ["new", number, _]:
                outer, self._lost = self._lost, (original := self._originals[self._name, number])
                value = original if hasattr(type(original), "__del__") else super().decode(plain, present)
                if type(value) is not type(original) and not isinstance(value, Tensor):
                    raise UnsupportedValue
                self._lost = outer
                return value
            case _:
                return super().decode(plain, present, created)


def _ordered_parts(value: Any) -> list[Any]:
    """Return the items of a list or a tuple, the keys and values of a dictionary, and nothing for another value."""
    if isinstance(value, dict):
        return [*chain.from_iterable(value.items())]
    return [*value] if isinstance(value, list | tuple) else []


def _without_loader_iterators(items: Mapping[Any, Any]) -> dict[Any, Any]:
    return {key: value for key, value in items.items() if type(value) is not ObservedIterator}


def _describe_failure(value: Any, error: Exception) -> str:
    """Return the `Record.problem` of a value whose encoding has raised an error."""
    if isinstance(error, RecursionError):
        return "is nested too deeply"
    problem = f"holds an object of type {type(value).__name__}"
    if isinstance(error, _UNSUPPORTED):
        return problem
    return f"{problem} that raises {type(error).__name__} when it is read"


def _is_unrevealable(plain: Any) -> bool:
    """Return whether a stored value is a concealed string whose secret this process doesn't have."""
    return type(plain) is list and plain[0] == "secret" and credentials.has_placeholder(credentials.reveal(plain[1]))


def secret_members(kind: Kind, contents: Any) -> list[tuple[str, str]]:
    """Return the possible secrets, with their names, among an object's attributes or a small dictionary's items."""
    if kind not in KEYED or contents is None or (kind is Kind.DICT and len(contents) > _MAX_SETTINGS):
        return []
    return [
        (key, value)
        for key, value in contents.items()
        if type(key) is type(value) is str
        if credentials.may_hold_secret(key, value)
    ]


def _reordered(initial: Sequence[Any] | None, items: Sequence[Any]) -> tuple[np.ndarray, list[Any]]:
    """Return each item's initial position or -1, and the new items, so that shuffled samples aren't stored."""
    if not initial or (len(items) < _MIN_REORDERED and SCALARS.issuperset(map(type, items))):
        return np.full(len(items), -1, np.int8), [*items]
    old, new = (np.fromiter(map(id, each), np.int64, len(each)) for each in (initial, items))
    order = old.argsort(kind="stable")
    positions = order[old[order].searchsorted(new).clip(max=len(old) - 1)]
    positions[old[positions] != new] = -1
    return positions, [items[i] for i in np.flatnonzero(positions < 0).tolist()]
