"""Python values as JSON text and a list of tensors, without pickle.

Small tensors are part of the text, so that a list of thousands of losses is one string to the checkpoint manager.

Existing checkpoints contain this format, so it can't change.
"""

import base64
import dataclasses
import json
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Sequence
from datetime import timedelta
from enum import Enum
from pathlib import PosixPath
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from outlast.core.gradients.numerics.tensor_hash import dtype_named, tensor_bytes, tensor_from_bytes
from outlast.core.parallel.devices import decode_device, encode_device
from outlast.utils.stored_types import DICTS, SCALARS, TEXT_PARSERS, TEXT_TYPES, find_class
from outlast.utils.user_sources import is_user_module

MAX_INLINE_ELEMENTS = 256
_COLLECTIONS: dict[str, Any] = {
    kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size, *DICTS, OrderedDict, Counter)
}
FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (list, dict, set, int, float)}
_PARSERS = {"path": PosixPath, "complex": complex, "dtype": dtype_named, **TEXT_PARSERS}
_IMMUTABLE_BASES = (str, int, float, bytes, tuple, frozenset)
_MUTABLE_BASES = (list, set, deque, dict, OrderedDict, Counter, defaultdict)


class UnsupportedValue(Exception):
    """A value can't be encoded, or this process can't rebuild it."""


class Encoded(NamedTuple):
    """A serialized value: JSON text, and the large tensors that the text refers to, in order."""

    text: str
    tensors: Sequence[Tensor] = ()


def encode(value: Any, max_inline_elements: float = MAX_INLINE_ELEMENTS) -> Encoded:
    """Serialize a copy of a plain value, a tensor or an array, or a collection or dataclass of them.

    Tensors with at most `max_inline_elements` are part of the text.

    Raises:
        UnsupportedValue: The value is or contains something else.
    """
    encoder = Encoder()
    encoder.max_inline_elements = max_inline_elements
    try:
        return Encoded(json.dumps(encoder.encode(value), separators=(",", ":")), [t.clone() for t in encoder.tensors])
    except RecursionError:
        raise UnsupportedValue("a cycle") from None


def decode(encoded: Sequence[Any]) -> Any:
    """Rebuild a value from the JSON text and tensors made by `encode`."""
    text, tensors = encoded
    return Decoder(tensors).decode(json.loads(text))


class Encoder:
    """Converts values to JSON, and collects their large tensors in `tensors`, without copying them."""

    max_inline_elements: float = MAX_INLINE_ELEMENTS

    def __init__(self) -> None:
        self.tensors: list[Tensor] = []

    def encode(self, value: Any) -> Any:
        """Return a value as JSON, or raise `UnsupportedValue`."""
        kind = type(value)
        if kind in SCALARS:
            return value
        if kind is Tensor and value.layout is torch.strided and not (value.is_nested or value.is_quantized):
            return self._tensor(value.detach().resolve_conj())
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufcUSMm":
            data = base64.b64encode(value.tobytes()).decode()
            return ["numpy", value.dtype.str, value.shape, isinstance(value, np.generic), data]
        head, parts = split(value, value)
        return [*head, [*map(self.encode, parts)]]

    def _tensor(self, tensor: Tensor) -> list[Any]:
        if tensor.numel() > self.max_inline_elements:
            self.tensors.append(tensor)
            return ["large tensor", encode_device(tensor.device)]
        data = base64.b64encode(tensor_bytes(tensor.resolve_neg())).decode()
        return ["tensor", encode_device(tensor.device), str(tensor.dtype).removeprefix("torch."), tensor.shape, data]


def split(value: Any, items: Any) -> tuple[list[Any], Iterable[Any]]:
    """Return the description of a composite value's type, and its parts. Those of a collection come from `items`."""
    kind = type(value)
    parts = (part for item in items.items() for part in item) if issubclass(kind, DICTS) else items
    if _COLLECTIONS.get(kind.__name__) is kind:
        return [kind.__name__], parts
    if kind is deque:
        return ["deque", value.maxlen], parts
    if kind is defaultdict and value.default_factory in FACTORIES.values():
        return ["defaultdict", value.default_factory.__name__], parts
    if kind in (bytes, bytearray):
        return [kind.__name__, base64.b64encode(value).decode()], ()
    if kind is timedelta:
        return ["timedelta"], (value.days, value.seconds, value.microseconds)
    if kind is range:
        return ["range"], (value.start, value.stop, value.step)
    if kind in (PosixPath, complex, torch.dtype, *TEXT_TYPES):
        return ["path" if kind is PosixPath else kind.__name__, str(value)], ()
    if _is_record(kind) and not issubclass(kind, dict):
        head = ["class", kind.__module__, kind.__qualname__]
        if issubclass(kind, Enum | tuple):
            return head, [value.value] if issubclass(kind, Enum) else parts
        if hasattr(value, "__dict__"):
            return head, [vars(value)]
    if base := _built_in_base(kind):
        return ["derived", kind.__module__, kind.__qualname__], [_as_base(value, items, base), _attributes(value)]
    raise UnsupportedValue(kind.__name__)


def _built_in_base(kind: type) -> Any:
    """Return the built-in type from which a class derives, or None if that may not be all of its state.

    Of a library's classes, only strings, bytes and floats count, such as the class of `torch.__version__`.
    """
    if any(vars(cls).get("__slots__") for cls in kind.__mro__):
        return None
    bases = (*_IMMUTABLE_BASES, *_MUTABLE_BASES) if is_user_module(kind.__module__) else (str, bytes, float)
    return next((cls for cls in kind.__mro__ if cls in bases), None)


def _attributes(value: Any) -> dict[str, Any]:
    attributes = getattr(value, "__dict__", {})
    if attributes is value:
        raise UnsupportedValue(type(value).__name__)
    return attributes


def _as_base(value: Any, items: Any, base: Any) -> Any:
    """Return the contents of an instance of a subclass as an instance of its built-in base."""
    if base in (str, int, float, bytes):
        return base.__getnewargs__(value)[0]  # unlike `str(value)`, it calls no override
    if base is deque:
        return deque(items, value.maxlen)
    if base is defaultdict:
        return defaultdict(value.default_factory, items)
    return base(dict(items.items()) if issubclass(base, dict) else items)


def _from_base(kind: type, contents: Any, attributes: dict[str, Any]) -> Any:
    """Return an instance of a subclass with the contents that `_as_base` gave, without calling its own methods."""
    base: Any = type(contents)
    value = base.__new__(kind, contents) if base in _IMMUTABLE_BASES else base.__new__(kind)
    if base is deque:
        deque.__init__(value, contents, contents.maxlen)
    elif base is defaultdict:
        defaultdict.__init__(value, contents.default_factory, contents)
    elif base is OrderedDict:
        for key, item in contents.items():
            OrderedDict.__setitem__(value, key, item)
    elif base in _MUTABLE_BASES:
        (dict if base is Counter else base).__init__(value, contents)
    if attributes:
        vars(value).update(attributes)
    return value


def _is_record(kind: type) -> bool:
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_make")
    return is_named_tuple or issubclass(kind, Enum) or dataclasses.is_dataclass(kind)


class Decoder:
    """Rebuilds values from the JSON and the tensors of an `Encoder`.

    Attributes:
        tensors: The large tensors that are yet to be decoded.
        copies: Whether a large tensor is copied to its device. Otherwise the caller may only read it.
    """

    copies = True

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self.tensors = deque(tensors)

    def decode(self, plain: Any) -> Any:
        """Return the value that some JSON stands for."""
        match plain:
            case ["large tensor", _] if not self.copies:
                return self.tensors.popleft()
            case ["large tensor", device]:
                return self.tensors.popleft().to(decode_device(device), copy=True)
            case ["tensor", device, dtype_name, shape, text]:
                t = tensor_from_bytes(base64.b64decode(text), dtype_named(dtype_name), shape)
                return t.to(decode_device(device), copy=True)
            case ["numpy", dtype, shape, is_scalar, text]:
                array = np.frombuffer(base64.b64decode(text), dtype).reshape(shape).copy()
                return array[()] if is_scalar else array
            case [*head, list(items)]:
                return assemble(head, [*map(self.decode, items)])
            case _:
                return plain


def assemble(head: Sequence[Any], items: list[Any]) -> Any:
    """Rebuild a collection or object from its type description `head` and its decoded items."""
    pairs = zip(items[::2], items[1::2], strict=False)
    match head:
        case ["deque", maxlen]:
            return deque(items, maxlen)
        case ["defaultdict", factory]:
            return defaultdict(FACTORIES[factory], pairs)
        case ["bytes" | "bytearray" as name, text]:
            return (bytes if name == "bytes" else bytearray)(base64.b64decode(text))
        case ["range" | "timedelta" as name]:
            return (range if name == "range" else timedelta)(*items)
        case ["derived", module, name]:
            contents, attributes = items
            kind = find_class(f"{module}:{name}", type(contents), lambda cls: _built_in_base(cls) is type(contents))
            return _from_base(kind, contents, attributes)
        case [name, text] if name in _PARSERS:
            return _PARSERS[name](text)
        case ["class", module, name]:
            kind = find_class(f"{module}:{name}", object, _is_record)
            if issubclass(kind, Enum):
                return kind(items[0])
            if issubclass(kind, tuple):
                return tuple.__new__(kind, items)
            value = object.__new__(kind)
            vars(value).update(items[0])
            return value
        case _:
            kind = _COLLECTIONS[head[0]]
            return kind(dict(pairs) if issubclass(kind, DICTS) else items)
