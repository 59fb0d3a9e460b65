"""Python values as JSON text and a list of tensors, without pickle.

Small tensors are part of the text, so that a list of thousands of losses is one string to the checkpoint manager.
"""

import base64
import dataclasses
import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from pathlib import PosixPath
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

MAX_INLINE_ELEMENTS = 256

_COLLECTIONS: dict[str, Any] = {
    kind.__name__: kind for kind in (list, tuple, set, frozenset, torch.Size, dict, OrderedDict, Counter)
}
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (list, dict, set, int, float)}


class UnsupportedValue(Exception):
    """A value is of a type that can't be encoded."""


class Encoded(NamedTuple):
    """A serialized value: JSON text, and the large tensors that the text refers to, in order."""

    text: str
    tensors: Sequence[Tensor] = ()


def encode(value: Any, items: Iterable[Encoded] | None = None, copy: bool = True) -> Encoded:
    """Serialize a value as JSON text and a list of large tensors, without pickle.

    Args:
        value: A plain value, a tensor or an array, or a collection or dataclass of them.
        items: The encoded items of a collection, if they are known. For a mapping, keys and values in turn.
        copy: Whether a tensor that is too large for the text is copied.

    Raises:
        UnsupportedValue: The value is or contains something else.
    """
    kind = type(value)
    if value is None or kind in (bool, int, float, str):
        return Encoded(json.dumps(value))
    if kind is Tensor and value.layout is torch.strided and not (value.is_nested or value.is_quantized):
        return _encode_tensor(value.detach().resolve_conj(), copy)
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufcUS":
        data = base64.b64encode(value.tobytes()).decode()
        return Encoded(json.dumps(["numpy", value.dtype.str, value.shape, isinstance(value, np.generic), data]))
    head, children = _split(value)
    return join(head, map(encode, children) if items is None else items)


def join(head: Sequence[Any], items: Iterable[Encoded]) -> Encoded:
    """Combine encoded items into a collection whose type `head` names, such as `["list"]`."""
    text, tensors = concatenate(items)
    return Encoded(f"{json.dumps(head)[:-1]},[{text}]]", tensors)


def concatenate(items: Iterable[Encoded]) -> Encoded:
    """Combine consecutive items of a collection. Unless there are none, the result can stand for them in `join`."""
    items = [*items]
    return Encoded(",".join([item.text for item in items]), [tensor for item in items for tensor in item.tensors])


def _encode_tensor(tensor: Tensor, copy: bool) -> Encoded:
    if tensor.numel() > MAX_INLINE_ELEMENTS:
        return Encoded(json.dumps(["large tensor", tensor.is_cpu]), [tensor.clone() if copy else tensor])
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype).copy_(tensor.reshape(-1))
    data = base64.b64encode(flat.view(torch.uint8).numpy().tobytes()).decode()
    return Encoded(json.dumps(["tensor", tensor.is_cpu, str(tensor.dtype).removeprefix("torch."), tensor.shape, data]))


def _split(value: Any) -> tuple[list[Any], Iterable[Any]]:
    """Return the description of a composite value's type, and its parts."""
    kind = type(value)
    parts = (part for item in value.items() for part in item) if issubclass(kind, dict) else value
    if _COLLECTIONS.get(kind.__name__) is kind:
        return [kind.__name__], parts
    if kind is deque:
        return ["deque", value.maxlen], parts
    if kind is defaultdict and value.default_factory in _FACTORIES.values():
        return ["defaultdict", value.default_factory.__name__], parts
    if kind is bytes:
        return ["bytes", base64.b64encode(value).decode()], ()
    if kind is PosixPath:
        return ["path", str(value)], ()
    if _find_class(kind.__module__, kind.__qualname__) is kind:
        name = [kind.__module__, kind.__qualname__]
        if isinstance(value, Enum):
            return ["class", *name], [value.value]
        if isinstance(value, tuple):
            return ["class", *name], value
        if hasattr(value, "__dict__") and not isinstance(value, dict):
            return ["class", *name], [vars(value)]
    raise UnsupportedValue(kind.__name__)


def _find_class(module: str, name: str) -> Any:
    """Return an enum, named tuple or dataclass of a module that is already imported, else None."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, part, None)
    if not isinstance(found, type):
        return None
    is_named_tuple = issubclass(found, tuple) and hasattr(found, "_make")
    return found if is_named_tuple or issubclass(found, Enum) or dataclasses.is_dataclass(found) else None


def decode(encoded: Sequence[Any], device: torch.device) -> Any:
    """Rebuild a value from the JSON text and tensors made by `encode`. Non-CPU tensors are placed on `device`."""
    text, tensors = encoded
    return _decode(json.loads(text), iter(tensors), lambda is_cpu: torch.device("cpu") if is_cpu else device)


def _decode(plain: Any, tensors: Iterator[Tensor], device_of: Callable[[bool], torch.device]) -> Any:
    match plain:
        case ["large tensor", is_cpu]:
            return next(tensors).to(device_of(is_cpu), copy=True)
        case ["tensor", is_cpu, dtype_name, shape, text]:
            data, dtype = bytearray(base64.b64decode(text)), getattr(torch, dtype_name)
            flat = torch.frombuffer(data, dtype=dtype) if data else torch.empty(0, dtype=dtype)
            return flat.view(shape).to(device_of(is_cpu), copy=True)
        case ["numpy", dtype, shape, is_scalar, text]:
            array = np.frombuffer(base64.b64decode(text), dtype).reshape(shape).copy()
            return array[()] if is_scalar else array
        case [*head, list(items)]:
            return _assemble(head, [_decode(item, tensors, device_of) for item in items])
        case _:
            return plain


def _assemble(head: Sequence[Any], items: list[Any]) -> Any:
    """Rebuild a collection or object from its type description `head` and its decoded items."""
    pairs = zip(items[::2], items[1::2], strict=False)
    match head:
        case ["deque", maxlen]:
            return deque(items, maxlen)
        case ["defaultdict", factory]:
            return defaultdict(_FACTORIES[factory], pairs)
        case ["bytes", text]:
            return base64.b64decode(text)
        case ["path", text]:
            return PosixPath(text)
        case ["class", module, name]:
            if (kind := _find_class(module, name)) is None:
                raise UnsupportedValue(f"{module}.{name}")
            if issubclass(kind, Enum):
                return kind(items[0])
            if issubclass(kind, tuple):
                return tuple.__new__(kind, items)
            value = object.__new__(kind)
            vars(value).update(items[0])
            return value
        case _:
            kind = _COLLECTIONS[head[0]]
            return kind(dict(pairs) if issubclass(kind, dict) else items)
