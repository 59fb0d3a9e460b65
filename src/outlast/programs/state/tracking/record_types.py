"""The types that records store besides those of `value_encoding`, each with its encoder beside its decoder.

An encoder returns a list that begins with the type's tag. Its decoder gets the reader, the `Place` of the value, and
the rest of that list. The tags and their fields are a stored format.
"""

import json
import math
import os
import random
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from outlast.core.parallel.devices import decode_device, encode_device
from outlast.programs.state.tracking.objects import MISSING, Kind, LoopNumber, assign, attributes, fill
from outlast.programs.state.tracking.ownership import CLOCKS
from outlast.programs.state.tracking.snapshot import Snapshot, is_equal_array
from outlast.programs.state.value_encoding import Encoder
from outlast.utils.stored_types import SCALARS, class_path, find_class

KEEP = ["keep"]
"""Stands for a part that can't be stored, so that the loading process keeps its own."""
SUBCLASSED = (dict, OrderedDict, list, set, random.Random)
"""The standard types whose subclasses `encode_subclass` stores."""
DECODERS: dict[str, Callable[..., Any]] = {}
"""The decoder of each tag."""
_BIT_GENERATORS = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}


class Writer(Protocol):
    """What the encoders use of a `RecordWriter`, which documents it."""

    snapshot: Snapshot

    def encode(self, value: Any) -> Any: ...

    def encode_attribute(self, name: str, value: Any) -> Any: ...

    def encode_elements(self, value: Any) -> Any: ...


class Reader(Protocol):
    """What the decoders use of a `RecordReader`, which documents it."""

    snapshot: Snapshot
    factories: list[Any]

    def decode(self, plain: Any, present: Any = MISSING) -> Any: ...

    def has_used(self, value: Any) -> bool: ...

    def can_create(self, cls: type) -> bool: ...

    def can_create_subclass(self, cls: type) -> bool: ...


class Place(NamedTuple):
    """Where a decoded value goes. The value that is there may be kept or updated, because others may refer to it.

    Attributes:
        present: The value that is there now, or `MISSING`.
        is_new: Whether this process has created it since its loop began.
        is_free: Whether it is new, and neither part of the training state nor already used for another value.
        on_created: To be called with a mutable value before its parts are decoded, because they may refer to it.
    """

    present: Any
    is_new: bool
    is_free: bool
    on_created: Callable[[Any], object]


def _decodes[F: Callable[..., Any]](tag: str) -> Callable[[F], F]:
    def register(decoder: F) -> F:
        DECODERS[tag] = decoder
        return decoder

    return register


# Values of which each process has its own --------------------------------------------------------


def encode_clock(encoder: Encoder, value: float | datetime, clock: str, offset_s: float) -> list[Any]:
    """Encode a reading of a clock, or a deadline that is `offset_s` after the start of the loop."""
    example = Encoder.encode(encoder, value) if type(value) is datetime else 0.0
    return ["clock", clock, offset_s, example]


@_decodes("clock")
def _decode_clock(reader: Reader, place: Place, clock: str, offset_s: float, example: Any) -> Any:
    present = place.present
    if type(present) is datetime or (type(present) is float and 0 < present < math.inf):
        return present
    now = CLOCKS[clock]() + offset_s
    return datetime.fromtimestamp(now, reader.decode(example).tzinfo) if example else now


def encode_torch_device(device: torch.device) -> list[Any]:
    """Encode a device, relative to the process's current GPU."""
    return ["device", encode_device(device)]


@_decodes("device")
def _decode_torch_device(_: Reader, place: Place, device: int) -> torch.device:
    is_alike = isinstance(place.present, torch.device) and (place.present.type == "cpu") == (device is True)
    return place.present if is_alike else decode_device(device)


def encode_int(value: int) -> list[Any]:
    """Encode an instance of a library's subclass of `int`, such as a `Step`."""
    return ["int", int(value)]


@_decodes("int")
def _decode_int(_: Reader, place: Place, number: int) -> int:
    present = place.present
    if not isinstance(present, LoopNumber):
        return number
    value = present if present == number else type(present)(number)
    vars(value).update(vars(present))
    return value


# Tensors and arrays ------------------------------------------------------------------------------


def encode_array(writer: Writer, array: np.ndarray) -> list[Any]:
    """Encode a large NumPy array of numbers as a tensor."""
    native = np.require(array, array.dtype.newbyteorder("="), ["C", "W"])
    return ["array", writer.encode_elements(torch.from_numpy(native))]


@_decodes("array")
def _decode_array(reader: Reader, place: Place, tensor: Any) -> np.ndarray:
    value = reader.decode(tensor).numpy()
    return place.present if place.is_free and is_equal_array(place.present, value) else value


def encode_leaf(tensor: Tensor, data: Any) -> list[Any]:
    """Encode a parameter or another leaf that requires a gradient, given its encoded elements."""
    return ["leaf", type(tensor) is nn.Parameter, tensor.requires_grad, data]


@_decodes("leaf")
def _decode_leaf(reader: Reader, place: Place, is_parameter: bool, requires_grad: bool, data: Any) -> Tensor:
    value = reader.decode(data)
    present = place.present
    if place.is_free and isinstance(present, Tensor) and present.is_leaf and present.requires_grad:
        fill(present, value)
        return present.requires_grad_(requires_grad)
    return nn.Parameter(value, requires_grad) if is_parameter else value.requires_grad_()


def encode_view(writer: Writer, base: Any, layout: Sequence[Any]) -> list[Any]:
    """Encode a tensor or array in the memory of `base`."""
    return ["view", writer.encode(base), *layout]


@_decodes("view")
def _decode_view(reader: Reader, _: Place, base: Any, *layout: Any) -> Any:
    from outlast.programs.state.tracking.views import make_view  # most runs have no view

    return make_view(reader.decode(base), *layout)


def encode_weakref(writer: Writer, reference: "weakref.ref[Tensor]") -> list[Any]:
    """Encode a weak reference to a tensor, as an RNN has to its weights."""
    return ["weakref", writer.encode(reference())]


@_decodes("weakref")
def _decode_weakref(reader: Reader, _: Place, referent: Any) -> Any:
    return weakref.ref(reader.decode(referent))


# Random number generators ------------------------------------------------------------------------


def encode_generator(writer: Writer, generator: Any, state: Any) -> list[Any]:
    """Encode a generator of Python, NumPy or PyTorch that has this state."""
    device = encode_device(generator.device) if isinstance(generator, torch.Generator) else None
    return ["generator", type(generator).__name__, device, writer.encode(state)]


@_decodes("generator")
def _decode_generator(reader: Reader, place: Place, name: str, device: int | None, encoded: Any) -> Any:
    state = reader.decode(encoded)
    if place.is_free and type(place.present).__name__ == name:
        value = place.present
    elif device is not None:
        value = torch.Generator(decode_device(device))
    elif name == "Generator":
        value = np.random.Generator(_BIT_GENERATORS[state["bit_generator"]]())  # pyright: ignore
    else:
        value = {"Random": random.Random, "RandomState": np.random.RandomState}[name]()
    fill(value, state)
    return value


# Collections -------------------------------------------------------------------------------------


def encode_with_factory(writer: Writer, value: "defaultdict[Any, Any]", items: Any) -> list[Any]:
    """Encode a `defaultdict` whose factory isn't a built-in type. A factory that training has created isn't stored."""
    factory = value.default_factory
    encoded_factory = writer.encode(factory) if id(factory) in writer.snapshot.entries else KEEP
    return ["with factory", encoded_factory, writer.encode(items)]


@_decodes("with factory")
def _decode_with_factory(reader: Reader, place: Place, factory: Any, items: Any) -> Any:
    present = place.present
    if factory == KEEP and not isinstance(present, defaultdict):
        present = reader.factories[-1]()  # that of the enclosing dictionary
    reader.factories.append(present.default_factory if factory == KEEP else reader.decode(factory))
    decoded = reader.decode(items, present)
    return defaultdict(reader.factories.pop(), decoded)


def standard_base(cls: type) -> Any:
    """Return the first base of a class that is built in, a collection or `random.Random`."""
    return next(base for base in cls.__mro__ if base.__module__ in ("builtins", "collections", "random"))


def encode_subclass(writer: Writer, value: Any, contents: Any) -> list[Any]:
    """Encode an instance of a subclass of one of `SUBCLASSED`. A dictionary may be its own `__dict__`."""
    return ["subclass", class_path(value), writer.encode(contents), writer.encode(attributes(value))]


@_decodes("subclass")
def _decode_subclass(reader: Reader, place: Place, name: str, contents: Any, own_attributes: Any) -> Any:
    cls = find_class(name, object, reader.can_create_subclass)
    base = standard_base(cls)
    value = base.__new__(cls)
    place.on_created(value)
    if base is OrderedDict:  # its constructor would call the subclass's `__setitem__`
        for key, item in reader.decode(contents).items():
            base.__setitem__(value, key, item)
    elif base is random.Random:
        base.setstate(value, reader.decode(contents))
    else:
        base.__init__(value, reader.decode(contents))
    object.__setattr__(value, "__dict__", reader.decode(own_attributes))
    return value


def is_blank(items: Any) -> bool:
    """Return whether a collection has only zeros and empty values, as one does that an epoch has made for a hook."""
    values = items.values() if isinstance(items, dict) else items
    return all(type(value) in (*SCALARS, list, dict, set) and not value for value in values)


# Temporary directories ---------------------------------------------------------------------------


def encode_temporary_directory(directory: "TemporaryDirectory[str]") -> list[Any]:
    """Encode a `TemporaryDirectory` by its path. Its files are among the program's outputs."""
    return ["temporary directory", os.fsdecode(directory.name)]


@_decodes("temporary directory")
def _decode_temporary_directory(_: Reader, place: Place, path: str) -> Any:
    if type(place.present) is TemporaryDirectory and place.present.name == path:
        return place.present
    value = TemporaryDirectory.__new__(TemporaryDirectory)
    # Only `cleanup` deletes the directory, because a value may be decoded and dropped several times.
    finalizer = weakref.finalize(value, lambda: None)
    vars(value).update(name=path, _finalizer=finalizer, _ignore_cleanup_errors=True, _delete=True)
    return value


# Other objects -----------------------------------------------------------------------------------


def encode_object(writer: Writer, value: Any, members: Mapping[str, Any], can_create: bool) -> list[Any]:
    """Encode an object by its attributes. Unless `can_create`, it can only update one that the loading process has."""
    buffers = attributes(value).get("_buffers", ()) if isinstance(value, nn.Module) else ()
    persistent = {name: name not in value._non_persistent_buffers_set for name in buffers}
    encoded = {name: writer.encode_attribute(name, each) for name, each in members.items() if name != "__class__"}
    return ["object", class_path(value), can_create, persistent, encoded]


@_decodes("object")
def _decode_object(
    reader: Reader,
    place: Place,
    name: str,
    can_create: bool,
    persistent: Mapping[str, bool],
    members: Mapping[str, Any],
) -> Any:
    present = place.present
    is_available = place.is_new and class_path(present) == name and not reader.has_used(present)
    if is_available and (not can_create or _is_shared(present, members)):
        value = present
    else:
        value = _create(find_class(name, object, lambda cls: can_create and reader.can_create(cls)), persistent)
    place.on_created(value)
    own = reader.snapshot.scope.members(value, Kind.OBJECT)
    decoded = {key: reader.decode(each, own.get(key, MISSING)) for key, each in members.items()}
    for key, each in decoded.items():
        if each is not own.get(key, MISSING):
            assign(value, key, each)
    return value


def _is_shared(value: Any, members: Mapping[str, Any]) -> bool:
    """Return whether to update an object instead of replacing it, because hooks or resources may be tied to it."""
    is_helper = callable(value) or hasattr(type(value), "state_dict")
    return is_helper or is_blank(attributes(value)) or json.dumps(KEEP) in json.dumps(members)


def _create(cls: Any, buffers: Mapping[str, bool]) -> Any:
    """Return an instance without calling its constructor. `buffers` says which of a module's are persistent."""
    value = cls.__new__(cls)
    if isinstance(value, DataLoader):
        attributes(value)["_iterator"] = None
    if isinstance(value, nn.Module):
        nn.Module.__init__(value)
        for key, is_persistent in buffers.items():
            value.register_buffer(key, None, is_persistent)
    return value
