"""The types that records store besides those of `value_encoding`, each with its encoder beside its decoder.

An encoder returns a list that begins with the type's tag. Its decoder gets the reader, the `Place` of the value, and
the rest of that list. The tags and their fields are a stored format.
"""

import array
import csv
import functools
import gc
import io
import json
import math
import os
import random
import sys
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from outlast.core.parallel.devices import decode_device, encode_device
from outlast.programs.state.tracking import tables
from outlast.programs.state.tracking.functions import Definitions, cell_contents, hash_code
from outlast.programs.state.tracking.objects import (
    MISSING,
    Kind,
    LoopNumber,
    Scope,
    assign,
    attributes,
    can_create,
    create,
    fill,
    is_table,
    kind_of_class,
)
from outlast.programs.state.tracking.ownership import CLOCKS
from outlast.programs.state.tracking.snapshot import Snapshot, is_equal_array
from outlast.programs.state.value_encoding import FACTORIES, Encoder, UnsupportedValue
from outlast.utils.stored_types import SCALARS, class_path, distinct_path, find_class, has_class

KEEP = ["keep"]
"""Stands for a part that can't be stored, so that the loading process keeps its own."""
SUBCLASSED = (dict, OrderedDict, list, set, random.Random)
"""The standard types whose subclasses `encode_subclass` stores."""
DICT_VIEWS = {type({}.keys()): "keys", type({}.values()): "values", type({}.items()): "items"}
INDIVISIBLE = (
    *("function", "method", "partial", "subclass", "pandas"),
    *("object array", "structured array", "csv writer", "dict view"),
)
"""The tags of the values of which a process can't keep only a part. If one part can't be stored, it keeps the whole."""
DECODERS: dict[str, Callable[..., Any]] = {}
"""The decoder of each tag."""
_CSV_WRITER = type(csv.writer(io.StringIO()))
_CSV_OPTIONS = ("delimiter", "doublequote", "escapechar", "lineterminator", "quotechar", "quoting", "skipinitialspace")
_REDUCTIONS = {each.__name__: each for each in (torch.mean, torch.sum, torch.min, torch.max)}
_BIT_GENERATORS = {kind.__name__: kind for kind in np.random.BitGenerator.__subclasses__()}


class Writer(Protocol):
    """What the encoders use of a `RecordWriter`, which documents it."""

    snapshot: Snapshot
    definitions: Definitions

    def encode(self, value: Any) -> Any: ...

    def encode_attribute(self, name: str, value: Any) -> Any: ...

    def encode_cell(self, cell: CellType) -> Any: ...

    def encode_elements(self, value: Any) -> Any: ...


class Reader(Protocol):
    """What the decoders use of a `RecordReader`, which documents it."""

    snapshot: Snapshot
    definitions: Definitions
    factories: list[Any]

    def decode(self, plain: Any, present: Any = MISSING) -> Any: ...

    def has_used(self, value: Any) -> bool: ...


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


def encode_text(text: str) -> str | list[Any]:
    """Encode a string. An absolute path below the working directory, such as that of a saved model, follows that."""
    directory = f"{Path.cwd()}/" if text.startswith("/") else ""
    if not (directory and text.startswith(directory)):
        return text
    return ["path in", directory, text.removeprefix(directory)]


@_decodes("path in")
def _decode_path(_: Reader, __: Place, directory: str, relative: str) -> str:
    earlier = f"{directory}{relative}"
    moved = f"{Path.cwd()}/{relative}"
    has_stayed = os.path.lexists(earlier) and not os.path.lexists(moved)  # as a dataset may
    return earlier if has_stayed else moved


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


def encode_dtype(dtype: np.dtype) -> list[Any]:
    """Encode a NumPy dtype that its type string describes, as one with fields isn't."""
    if np.dtype(dtype.str) != dtype:
        raise UnsupportedValue
    return ["numpy dtype", dtype.str]


@_decodes("numpy dtype")
def _decode_dtype(_: Reader, __: Place, text: str) -> np.dtype:
    return np.dtype(text)


def encode_array_by_parts(writer: Writer, value: np.ndarray) -> list[Any]:
    """Encode a NumPy array that has a mask, fields or objects."""
    if isinstance(value, np.ma.MaskedArray):
        data = writer.encode_elements(value.data)
        return ["masked array", data, writer.encode(np.ma.getmask(value).copy()), writer.encode(value.fill_value)]
    if value.dtype.names:
        fields = {name: writer.encode_elements(np.asarray(value)[name]) for name in value.dtype.names}
        return ["structured array", value.shape, fields]
    return ["object array", value.shape, writer.encode(value.ravel().tolist())]


@_decodes("masked array")
def _decode_masked_array(reader: Reader, _: Place, data: Any, mask: Any, fill_value: Any) -> np.ndarray:
    return np.ma.MaskedArray(reader.decode(data), reader.decode(mask), fill_value=reader.decode(fill_value))


@_decodes("structured array")
def _decode_structured_array(reader: Reader, _: Place, shape: list[int], fields: Mapping[str, Any]) -> np.ndarray:
    columns = {name: reader.decode(each) for name, each in fields.items()}
    value = np.empty(shape, [(name, each.dtype, each.shape[len(shape) :]) for name, each in columns.items()])
    for name, each in columns.items():
        value[name] = each
    return value


@_decodes("object array")
def _decode_object_array(reader: Reader, _: Place, shape: list[int], items: Any) -> np.ndarray:
    return np.fromiter(reader.decode(items), object).reshape(shape)


def encode_memory(writer: Writer, value: Any, memory: memoryview) -> list[Any]:
    """Encode the bytes of an `array.array`. Those of any other object come back as a `bytearray`."""
    typecode = value.typecode if type(value) is array.array else ""
    return ["memory", typecode, writer.encode_elements(np.array(memory))]


@_decodes("memory")
def _decode_memory(reader: Reader, _: Place, typecode: str, elements: Any) -> Any:
    data = bytearray(reader.decode(elements))
    return array.array(typecode, data) if typecode else data


def encode_text_buffer(writer: Writer, value: io.StringIO) -> list[Any]:
    """Encode the text, the kind of newlines and the position of a `StringIO`."""
    return ["text buffer", writer.encode(cast("Any", value.__getstate__())[:3])]


@_decodes("text buffer")
def _decode_text_buffer(reader: Reader, place: Place, state: Any) -> io.StringIO:
    value = place.present if place.is_free and type(place.present) is io.StringIO else io.StringIO()
    cast("Any", value).__setstate__((*reader.decode(state), None))
    return value


def is_csv_writer(value: Any) -> bool:
    """Return whether a value writes CSV rows. A script that has to make it again would write the header again."""
    return type(value) in (_CSV_WRITER, csv.DictWriter)


def encode_csv_writer(writer: Writer, value: Any) -> list[Any]:
    """Encode a value for which `is_csv_writer` holds. That succeeds only if its file is from before training."""
    if type(value) is csv.DictWriter:
        return ["csv writer", None, writer.encode(dict(vars(value)))]
    file = next(each.__self__ for each in gc.get_referents(value) if hasattr(each, "__self__"))  # of its `write`
    options = {name: getattr(value.dialect, name) for name in _CSV_OPTIONS}
    return ["csv writer", writer.encode(file), writer.encode(options)]


@_decodes("csv writer")
def _decode_csv_writer(reader: Reader, _: Place, file: Any, options: Any) -> Any:
    if file is not None:
        return csv.writer(reader.decode(file), **reader.decode(options))
    value = create(csv.DictWriter)
    vars(value).update(reader.decode(options))
    return value


def encode_pandas(writer: Writer, value: Any) -> list[Any]:
    """Encode a value for which `tables.is_from_pandas` holds."""
    return ["pandas", writer.encode(tables.take_apart(value))]


@_decodes("pandas")
def _decode_pandas(reader: Reader, place: Place, parts: Any) -> Any:
    value = tables.put_together(reader.decode(parts))
    if not (place.is_free and is_table(value) and type(place.present) is type(value)):
        return value
    fill(place.present, value)
    return place.present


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


def is_python_tensor(value: Any) -> bool:
    """Return whether a value is an ordinary tensor whose subclass only adds methods and attributes."""
    return _is_python_tensor_class(type(value)) and not (value.requires_grad and value.is_leaf)


def _is_python_tensor_class(cls: Any) -> bool:
    if cls is Tensor or not issubclass(cls, Tensor) or issubclass(cls, nn.Parameter) or hasattr(cls, "__del__"):
        return False
    return all("__torch_dispatch__" not in vars(base) for base in cls.__mro__ if base not in Tensor.__mro__)


def encode_python_tensor(writer: Writer, value: Tensor) -> list[Any]:
    """Encode a value for which `is_python_tensor` holds."""
    with torch._C.DisableTorchFunctionSubclass():
        plain = value.detach()
    return ["python tensor", class_path(value), writer.encode_elements(plain), writer.encode(dict(attributes(value)))]


@_decodes("python tensor")
def _decode_python_tensor(reader: Reader, _: Place, name: str, elements: Any, own_attributes: Any) -> Tensor:
    value = reader.decode(elements).as_subclass(find_class(name, Tensor, _is_python_tensor_class))
    attributes(value).update(reader.decode(own_attributes))
    return value


def encode_view(writer: Writer, base: Any, layout: Sequence[Any]) -> list[Any]:
    """Encode a tensor or array in the memory of `base`."""
    return ["view", writer.encode(base), *layout]


@_decodes("view")
def _decode_view(reader: Reader, _: Place, base: Any, *layout: Any) -> Any:
    from outlast.programs.state.tracking.views import make_view  # most runs have no view

    return make_view(reader.decode(base), *layout)


def encode_weakref(writer: Writer, reference: "weakref.ref[Any]") -> list[Any]:
    """Encode a weak reference, as an RNN has to its weights, or as a part of an object has to that object."""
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
    """Encode a `defaultdict` whose factory isn't a built-in type."""
    return ["with factory", writer.encode(value.default_factory), writer.encode(items)]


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


def can_create_subclass(cls: type) -> bool:
    """Return whether decoding may create an instance of a subclass of a standard collection or of `Random`."""
    base = standard_base(cls)
    has_own_fields = base not in SUBCLASSED or cls.__basicsize__ != base.__basicsize__
    is_tracked = kind_of_class(cls) is not Kind.RESOURCE
    return cls is not base and is_tracked and not (has_own_fields or hasattr(cls, "__del__"))


def encode_subclass(writer: Writer, value: Any, contents: Any) -> list[Any]:
    """Encode an instance of a subclass of one of `SUBCLASSED`. A dictionary may be its own `__dict__`."""
    return ["subclass", distinct_path(type(value)), writer.encode(contents), writer.encode(attributes(value))]


@_decodes("subclass")
def _decode_subclass(reader: Reader, place: Place, name: str, contents: Any, own_attributes: Any) -> Any:
    cls = find_class(name, object, can_create_subclass)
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


# Functions and classes ---------------------------------------------------------------------------


def encode_code(writer: Writer, value: Any) -> list[Any]:
    """Encode a class, a function or a method by its name, together with the values that it is bound to."""
    if writer.snapshot.scope.is_imported_late(getattr(value, "__module__", None)):
        raise UnsupportedValue
    if isinstance(value, type):
        name = f"{value.__module__}:{value.__qualname__}"
        if _find_named_class(writer.definitions, name) is not value:
            raise UnsupportedValue
        return ["class name", name]
    if type(value) is MethodType:
        return ["method", writer.encode(value.__func__), writer.encode(value.__self__)]
    if type(value) is functools.partial:
        return ["partial", writer.encode((value.func, value.args, value.keywords, attributes(value)))]
    return _encode_function(writer, value)


def encode_dict_view(writer: Writer, view: Any) -> list[Any]:
    """Encode one of the `DICT_VIEWS`, such as the `fieldnames` that a script has given to a `csv.DictWriter`."""
    (viewed,) = gc.get_referents(view)
    return ["dict view", DICT_VIEWS[type(view)], writer.encode(viewed)]


@_decodes("dict view")
def _decode_dict_view(reader: Reader, _: Place, method: str, viewed: Any) -> Any:
    return {"keys": dict.keys, "values": dict.values, "items": dict.items}[method](reader.decode(viewed))


def is_reduction(value: Any) -> bool:
    """Return whether a value is one of the native functions with which a metric reduces its tensors."""
    return any(value is each for each in _REDUCTIONS.values())


def encode_reduction(function: Any) -> list[Any]:
    """Encode a value for which `is_reduction` holds."""
    return ["reduction", function.__name__]


@_decodes("reduction")
def _decode_reduction(_: Reader, __: Place, name: str) -> Any:
    return _REDUCTIONS[name]


def _find_named_class(definitions: Definitions, name: str) -> type:
    def may_name(cls: type) -> bool:
        is_element_type = cls.__module__ == "numpy" and issubclass(cls, np.generic)
        return definitions.may_name(cls.__module__) or cls in FACTORIES.values() or is_element_type

    return find_class(name, object, may_name)


@_decodes("class name")
def _decode_class_name(reader: Reader, _: Place, name: str) -> type:
    return _find_named_class(reader.definitions, name)


@_decodes("method")
def _decode_method(reader: Reader, _: Place, function: Any, owner: Any) -> MethodType:
    return MethodType(reader.decode(function), reader.decode(owner))


@_decodes("partial")
def _decode_partial(reader: Reader, _: Place, parts: Any) -> Any:
    function, args, keywords, own_attributes = reader.decode(parts)
    value = functools.partial(function, *args, **keywords)
    vars(value).update(own_attributes)
    return value


def _encode_function(writer: Writer, function: FunctionType) -> list[Any]:
    code = function.__code__
    module = function.__globals__.get("__name__", "")
    if attributes(sys.modules.get(module)) is not function.__globals__:
        raise UnsupportedValue
    is_in_library = not writer.snapshot.scope.is_users_own(module)
    if is_in_library and _find_library_function(writer.definitions, module, function.__qualname__) is function:
        return ["function name", module, function.__qualname__]
    reference = module, code.co_qualname, hash_code(code)
    if hash_code(writer.definitions.find_code(*reference)) != reference[2]:
        raise UnsupportedValue
    cells = dict[str, Any]()
    values = dict[str, Any]()
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        frame = writer.definitions.frame_with(code, name)
        value = cell_contents(cell)
        if frame is not None and frame.f_locals.get(name, MISSING) is value:
            cells[name] = None  # a running function's variable has its own record
            continue
        cells[name] = writer.encode_cell(cell)
        if value is not MISSING and id(cell) not in writer.snapshot.entries:
            values[name] = value
    # The values follow all cells, because they may refer to this function.
    contents = {name: writer.encode_attribute(name, value) for name, value in values.items()}
    return ["function", reference, cells, contents, writer.encode(_function_members(function))]


def _function_members(function: FunctionType) -> tuple[Any, ...]:
    return function.__name__, function.__qualname__, function.__defaults__, function.__kwdefaults__, vars(function)


@_decodes("function")
def _decode_function(
    reader: Reader,
    place: Place,
    reference: list[str],
    cells: Mapping[str, Any],
    contents: Mapping[str, Any],
    members: Any,
) -> FunctionType:
    code = reader.definitions.find_code(*reference)
    value = place.present
    is_alike = place.is_free and type(value) is FunctionType and value.__code__ is code
    own = dict(zip(code.co_freevars, value.__closure__ or (), strict=True)) if is_alike else {}
    closure = {name: _closure_cell(reader, code, name, cells[name], own.get(name)) for name in code.co_freevars}
    if not is_alike or any(cell is not own[name] for name, cell in closure.items()):
        value = FunctionType(code, attributes(sys.modules[reference[0]]), closure=tuple(closure.values()))
    place.on_created(value)
    for name, each in contents.items():
        closure[name].cell_contents = reader.decode(each, cell_contents(closure[name]))
    decoded = reader.decode(members, _function_members(value))
    value.__name__, value.__qualname__, value.__defaults__, value.__kwdefaults__, value.__dict__ = decoded
    return value


def _closure_cell(reader: Reader, code: CodeType, name: str, encoded: Any, present: CellType | None) -> CellType:
    if encoded is not None:
        return reader.decode(encoded, present)
    frame = reader.definitions.frame_with(code, name)
    if frame is None:
        raise UnsupportedValue
    return reader.definitions.cell_of(frame, name)


@_decodes("cell")
def _decode_cell(_: Reader, place: Place) -> CellType:
    return place.present if place.is_free and type(place.present) is CellType else CellType()


def _find_library_function(definitions: Definitions, module: str, name: str) -> Any:
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if type(found) is staticmethod:
        found = found.__func__
    is_allowed = type(found) is FunctionType and definitions.may_name(found.__globals__.get("__name__"))
    return found if is_allowed else MISSING


@_decodes("function name")
def _decode_function_name(reader: Reader, _: Place, module: str, name: str) -> FunctionType:
    function = _find_library_function(reader.definitions, module, name)
    if function is MISSING:
        raise UnsupportedValue
    return function


# Other objects -----------------------------------------------------------------------------------


def encode_object(writer: Writer, value: Any, members: Mapping[str, Any], is_complete: bool) -> list[Any]:
    """Encode an object by its attributes. Unless `is_complete`, it can only update one that the loading process has."""
    buffers = attributes(value).get("_buffers", ()) if isinstance(value, nn.Module) else ()
    persistent = {name: name not in value._non_persistent_buffers_set for name in buffers}
    encoded = {name: writer.encode_attribute(name, each) for name, each in members.items() if name != "__class__"}
    return ["object", distinct_path(type(value)), is_complete, persistent, encoded]


@_decodes("object")
def _decode_object(
    reader: Reader,
    place: Place,
    name: str,
    is_complete: bool,
    persistent: Mapping[str, bool],
    members: Mapping[str, Any],
) -> Any:
    present = place.present
    is_available = place.is_new and has_class(present, name) and not reader.has_used(present)
    if is_available and (not is_complete or _may_update(present, members)):
        value = present
    else:
        value = _create(find_class(name, object, lambda cls: is_complete and can_create(cls)), persistent)
    place.on_created(value)
    own = reader.snapshot.scope.members(value, Kind.OBJECT)
    decoded = {key: reader.decode(each, own.get(key, MISSING)) for key, each in members.items()}
    if value is present and is_complete:
        decoded |= dict.fromkeys(own.keys() - {*members, "__class__"}, MISSING)
    for key, each in decoded.items():
        if each is not own.get(key, MISSING):
            assign(value, key, each)
    return value


def _may_update(value: Any, members: Mapping[str, Any]) -> bool:
    """Return whether to update an object that this process has made, to which hooks or resources may be tied.

    One that is hashed by its contents is replaced, because it may be a key, or shared through a cache.
    """
    return type(value).__hash__ in (None, object.__hash__) or json.dumps(KEEP) in json.dumps(members)


def _create(cls: Any, buffers: Mapping[str, bool]) -> Any:
    """Return an instance without calling its constructor. `buffers` says which of a module's are persistent."""
    value = create(cls)
    if isinstance(value, DataLoader):
        attributes(value)["_iterator"] = None
    if isinstance(value, Optimizer):
        Optimizer._patch_step_function(value)  # no step hook runs for a class until an instance has done this
    if isinstance(value, nn.Module):
        nn.Module.__init__(value)
        for key, is_persistent in buffers.items():
            value.register_buffer(key, None, is_persistent)
    return value


def has_state_methods(cls: type, scope: Scope) -> bool:
    """Return whether the script or torchmetrics defines how to get and set a class's state.

    Another library's methods may load a pickle.
    """
    modules = [getattr(getattr(cls, name, None), "__module__", None) for name in ("__getstate__", "__setstate__")]
    return can_create(cls) and all(scope.is_users_own(each) or each == "torchmetrics.metric" for each in modules)


def encode_state(writer: Writer, value: Any, state: Any) -> list[Any]:
    """Encode an object by the result of its `__getstate__`."""
    return ["state", distinct_path(type(value)), writer.encode(state)]


@_decodes("state")
def _decode_state(reader: Reader, place: Place, name: str, state: Any) -> Any:
    cls = find_class(name, object, lambda cls: has_state_methods(cls, reader.snapshot.scope))
    value = place.present if place.is_free and type(place.present) is cls else create(cls)
    place.on_created(value)
    value.__setstate__(reader.decode(state))
    return value
