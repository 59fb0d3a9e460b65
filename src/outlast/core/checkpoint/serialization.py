"""Serialization of nested values as JSON plus named tensors, without pickle.

Decoding never imports a module or calls a function that the JSON names. It creates enum members, named tuples and
dataclasses only of classes that the process has already defined.

Existing checkpoints contain this format, so it can't change.
"""

import argparse
import copy
import dataclasses
import sys
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from enum import Enum
from pathlib import Path, PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate

from outlast.core.checkpoint.encoding_cache import BLOCK, EncodingCache
from outlast.core.gradients.numerics.tensor_hash import dtype_named
from outlast.core.parallel.shards import local
from outlast.errors import DataError, UserError
from outlast.utils.messages import credentials
from outlast.utils.stored_types import SCALARS, TEXT_PARSERS, TEXT_TYPES, class_path, defined_classes, find_class

_COLLECTIONS = (list, tuple, set, frozenset, dict, OrderedDict, Counter, deque, bytes, bytearray)
_BUILTINS: dict[str, Any] = {kind.__name__: kind for kind in (bool, int, float, str, *_COLLECTIONS)}
_NAMESPACES = (types.SimpleNamespace, argparse.Namespace)
_DTYPES = frozenset(
    getattr(torch, name)
    for name in (
        *("float64", "float32", "float16", "bfloat16", "float8_e4m3fn", "float8_e5m2", "complex64"),
        *("int64", "int32", "int16", "int8", "uint64", "uint32", "uint16", "uint8", "bool"),
    )
)
"""The dtypes that a safetensors file can hold."""
_NUMBERS = SCALARS - {str}
_COMPRESSED_ROWS = (torch.sparse_csr, torch.sparse_bsr)


class References:
    """A registry of objects that checkpoints store by name: parameters, functions and arbitrary instances.

    The loading process looks up its own object of that name. So only objects that every process has can be stored:
    parameters, and what was encoded before `close` was called.

    Args:
        stateful: Objects whose state is stored separately, by name.
    """

    def __init__(self, stateful: Mapping[str, Any] | None = None) -> None:
        self.stateful = {id(o): name for name, o in (stateful or {}).items()}
        self._objects = dict(stateful or {})
        self._names = dict(self.stateful)
        self._is_open = stateful is not None
        self._parameters: Mapping[str, Tensor] = {}
        self.parameter_names: dict[int, str] = {}
        """`id` of a parameter -> its name."""
        self.withheld = set[str]()
        """The paths of the strings with a secret that training has produced, which no other process can restore."""
        self.lacking_secrets = set[str]()
        """The paths of the loaded strings that still have a placeholder, because this process has no such secret."""
        self.late_classes = set[str]()
        """The paths of the values whose class is newer than the run, so that a restart lacks it when it loads them."""
        self._is_stored = stateful is not None
        self._initial_classes: Mapping[int, type] | None = None

    def class_path(self, value: Any, path: str) -> str:
        """Return the name under which a value's class is stored, and note if a restart won't find it."""
        if self._initial_classes is not None and id(type(value)) not in self._initial_classes:
            self.late_classes.add(path)
        return class_path(value)

    def conceal(self, text: str, path: str) -> str:
        """Return a string of the training state with a placeholder for each secret.

        `utils.messages.credentials` decides what is secret.
        """
        if not self._is_stored:
            return text
        if credentials.lacks_secret(text):
            self.lacking_secrets.add(path)
        concealed = credentials.conceal(text, path, is_initial=self._is_open)
        if concealed == text:
            return text
        if credentials.is_withheld(text, concealed):
            self.withheld.add(path)
        return credentials.leave_to_process(text, path, concealed)

    def close(self) -> None:
        """Stop registering objects to be stored by name, because other processes may lack those created from now on."""
        self._is_open = False
        self._initial_classes = defined_classes()

    def set_parameters(self, parameters: Mapping[str, Tensor]) -> None:
        """Set the model parameters that a serialized state may refer to by name."""
        self._parameters = parameters
        self.parameter_names = {id(p): name for name, p in parameters.items()}

    def name_of(self, value: Any, path: str) -> str | None:
        """Return the name under which an object is registered, or None if it isn't.

        Until `close` is called, an unknown object is first registered under `path`, its location in the state.
        """
        if self._is_open and id(value) not in self._names:
            while path in self._objects:
                path += "'"
            self._objects[path] = value
            self._names[id(value)] = path
        return self._names.get(id(value))

    def has_equivalent(self, value: Any, path: str) -> bool:
        """Return whether the object registered under `path` has the same class or function code as `value`."""
        return path in self._objects and _code_of(self._objects[path]) is _code_of(value)

    def __getitem__(self, name: str) -> Any:
        for known in (self._parameters, self._objects):
            if name in known:
                return known[name]
        raise DataError(
            f"the stored state refers to {name}, which doesn't exist in this process: run the same script that saved "
            "the state"
        )


class _Typed(dict[str, Any]):
    """A JSON-encoded value with extra entries that record its Python type, for decoding.

    Its `repr` omits them, because groups compare that, and a `load_state_dict` may turn a `Counter` into a `dict`.
    """

    def __repr__(self) -> str:
        key, value = next(iter(self.items()))
        return repr(value if key == "value" else {key: value})


NO_REFERENCES = References()


def flatten(
    value: Any,
    name: str,
    tensors: dict[str, Tensor],
    references: References = NO_REFERENCES,
    cache: EncodingCache | None = None,
) -> Any:
    """Split a nested value into JSON and named tensors, from which `unflatten` rebuilds it.

    Args:
        value: Tensors, NumPy values and Python values, nested in any way.
        name: The value's name. Its tensors are named by their path below it.
        tensors: Receives the tensors. They are dense, may be non-contiguous, and share memory with the originals.
        references: Objects that are stored by name.
        cache: Saves encoding the unchanged parts of long collections again. Results then share those parts.

    Raises:
        UserError: A part of the value can't be stored.
    """
    try:
        return _Encoder(tensors, references, cache).encode(value, name)
    except RecursionError:
        raise UserError(f"{name} contains itself, so it can't be saved: expected values without cycles") from None


def unflatten(value: Any, tensors: Mapping[str, Tensor], references: References = NO_REFERENCES) -> Any:
    """Rebuild a nested value from the JSON and the named tensors that `flatten` produced.

    A value that was stored as one of the `references` is loaded into that object.

    Raises:
        DataError: The value needs a class or an object that this process doesn't have.
    """
    return _Decoder(tensors, references).decode(value)


def memory_of(t: Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for two tensors if they are the same view of the same storage."""
    part = local(t)
    return part.untyped_storage()._cdata, part.storage_offset(), part.dtype, part.shape, part.stride()


class _Encoder:
    def __init__(self, tensors: dict[str, Tensor], references: References, cache: EncodingCache | None) -> None:
        self._tensors = tensors
        self._references = references
        self._cache = cache

    def encode(self, value: Any, name: str) -> Any:
        kind = type(value)
        if kind in _NUMBERS:
            return value
        if kind is str:
            return self._references.conceal(value, name)
        if isinstance(value, Tensor):
            node = self._tensor(value, name)
            parameter = self._references.parameter_names.get(id(value))
            return _Typed(node, parameter=parameter) if parameter and len(node) == 1 else node
        if kind is dict:
            return {"dict": self._items(value, name)}
        if kind is list:
            return self._elements(value, name)
        if kind is tuple:
            return {"tuple": self._elements(value, name)}
        if id(value) in self._references.stateful:
            return {"reference": self._references.stateful[id(value)]}
        return self._other(value, name)

    def _elements(self, values: Any, name: str) -> list[Any]:
        return self._cached(values, name, self._encode_elements)

    def _items(self, values: Mapping[Any, Any], name: str) -> list[Any]:
        return self._cached(values, name, self._encode_items)

    def _cached(self, values: Any, name: str, encode: Callable[[Any, str, int], list[Any]]) -> list[Any]:
        if not self._cache or len(values) < BLOCK:
            return encode(values, name, 0)
        ids = self._references.parameter_names
        return self._cache.encode(name, values, lambda block, start: encode(block, name, start), ids, self._tensors)

    def _encode_elements(self, values: Iterable[Any], name: str, start: int) -> list[Any]:
        return [v if type(v) in _NUMBERS else self.encode(v, f"{name}.{i}") for i, v in enumerate(values, start)]

    def _encode_items(self, values: Mapping[Any, Any], name: str, start: int) -> list[Any]:
        items = []
        for key, value in values.items():
            label = key
            if type(key) is not str:
                key, label = self._key(key, name, start + len(items))
            items.append([key, value if type(value) in _NUMBERS else self.encode(value, f"{name}.{label}")])
        return items

    def _key(self, key: Any, name: str, position: int) -> tuple[Any, Any]:
        """Encode a dictionary key as JSON. Return it with the label that names the tensors stored under that key."""
        parameters = self._references.parameter_names
        if type(key) is int and key in parameters:
            return {"id": parameters[key]}, parameters[key]
        if type(key) in SCALARS:
            return key, key
        if id(key) in parameters:
            return {"reference": parameters[id(key)]}, parameters[id(key)]
        if isinstance(key, Tensor | nn.Module):  # they are hashed by identity
            return self._reference(key, f"{name}.key{position}"), position
        return self.encode(key, f"{name}.key{position}"), position

    def _other(self, value: Any, name: str) -> Any:
        match value:
            case Enum():
                return {"enum": self.encode(value.value, name), "class": self._references.class_path(value, name)}
            case np.generic() if value.dtype.kind in "biuf" and value.itemsize <= 8:
                return _Typed(value=value.item(), numpy=value.dtype.name)
            case np.generic() | np.ndarray() if not value.dtype.hasobject and not value.dtype.fields:
                data = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
                shape = list(value.shape) if isinstance(value, np.ndarray) else None
                return {"array": self._tensor(data, name), "dtype": value.dtype.str, "shape": shape}
            case str():
                return self._references.conceal(str.__str__(value), name)
            case int():
                return int(value)
            case float():
                return float(value)
            case complex():
                return {"complex": [value.real, value.imag]}
            case bytes() | bytearray():
                return {"bytes": value.hex(), "type": "bytes" if isinstance(value, bytes) else "bytearray"}
            case defaultdict():
                factory = self.encode(value.default_factory, f"{name}.default_factory")
                return _Typed(dict=self._items(value, name), factory=factory)
            case Counter() | OrderedDict():
                kind = "Counter" if isinstance(value, Counter) else "OrderedDict"
                return _Typed(dict=self._items(value, name), type=kind)
            case Mapping():
                return {"dict": self._items(value, name)}
            case torch.Size():
                return _Typed(tuple=list(value), type="Size")
            case tuple() if hasattr(value, "_make"):
                return _Typed({"tuple": self._elements(value, name), "class": self._references.class_path(value, name)})
            case tuple():
                return {"tuple": self._elements(value, name)}
            case list():
                return self._elements(value, name)
            case deque():
                return {"deque": self._elements(value, name), "maxlen": value.maxlen}
            case set() | frozenset():
                members = sorted((self._key(member, name, 0)[0] for member in value), key=repr)
                return {"set": members, "type": "set" if isinstance(value, set) else "frozenset"}
            case range():
                return {"range": [value.start, value.stop, value.step]}
            case PurePath():
                return {"path": str(value)}
            case timedelta():
                return {"timedelta": [value.days, value.seconds, value.microseconds]}
            case _ if type(value) in TEXT_TYPES:
                return {"text": str(value), "type": type(value).__name__}
            case torch.dtype():
                return {"torch.dtype": str(value)}
            case torch.device():
                return _Typed(device=value.type, index=value.index)
            case np.dtype() if not value.fields:
                return {"numpy.dtype": value.str}
            case type() if _BUILTINS.get(value.__name__) is value:
                return {"builtin": value.__name__}
        return self._object(value, name)

    def _object(self, value: Any, name: str) -> Any:
        is_class = isinstance(value, type)
        if not is_class and hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
            return {"state_dict": self.encode(value.state_dict(), name), **self._reference(value, name)}
        is_record = not is_class and (dataclasses.is_dataclass(value) or type(value) in _NAMESPACES)
        if is_record or _is_plain_instance(value):
            fields = vars(value) if hasattr(value, "__dict__") else [f.name for f in dataclasses.fields(value)]
            attributes = self._items({field: getattr(value, field) for field in fields}, name)
            if known := self._references.name_of(value, name):
                return _Typed(attributes=attributes, reference=known)
            if is_record:
                return _Typed({"attributes": attributes, "class": self._references.class_path(value, name)})
            return _Typed(attributes=attributes, copy=self._reference(value, name))
        if callable(value):
            return self._reference(value, name)
        raise UserError(
            f"{name} is a {type(value).__name__}, which can't be saved: expected tensors, NumPy arrays, Python's "
            "numbers, strings and containers, enums or dataclasses; convert it to one of these types"
        )

    def _reference(self, value: Any, name: str) -> dict[str, str]:
        known = self._references.name_of(value, name)
        if not known and not self._references.has_equivalent(value, name):
            raise UserError(
                f"{name} is a {type(value).__name__} that wasn't in the state when the run began, so it can't be "
                "saved: expected tensors, NumPy arrays, Python's numbers, strings and containers, enums or dataclasses"
            )
        return {"reference": known or name}

    def _tensor(self, t: Tensor, name: str) -> dict[str, Any]:
        """Return the node for a tensor, and add the dense tensors that hold its elements to the named ones."""
        t = t.detach()
        if t.layout != torch.strided and not t.is_nested and not t.is_mkldnn:
            return self._sparse(t, name)
        if t.dtype not in _DTYPES and t.is_complex():
            return {"view_as_complex": self._tensor(torch.view_as_real(t.resolve_conj()), name)}
        if t.dtype not in _DTYPES or t.is_meta or t.is_nested or t.is_mkldnn:
            kind = _unsupported_kind(t)
            raise UserError(f"{name} is a {kind} tensor, which can't be saved: expected a dense or sparse tensor")
        if 0 in t.stride() and t.numel():
            compact = t[tuple(slice(None if stride else 1) for stride in t.stride())]
            if compact.shape != t.shape:
                return {"expand": self._tensor(compact, name), "shape": list(t.shape)}
        t = _resolved(t)
        while name in self._tensors and memory_of(self._tensors[name]) != memory_of(t):
            name += "'"  # the keys 1 and "1" have the same path
        self._tensors[name] = t
        return {"tensor": name}

    def _sparse(self, t: Tensor, name: str) -> dict[str, Any]:
        if t.is_sparse:  # not coalesced here, which would change the order of later additions
            parts = [t._indices(), t._values()]
        elif t.layout in _COMPRESSED_ROWS:
            parts = [t.crow_indices(), t.col_indices(), t.values()]
        else:
            parts = [t.ccol_indices(), t.row_indices(), t.values()]
        return {
            "sparse": self._elements(parts, name),
            "layout": str(t.layout),
            "shape": list(t.shape),
            "coalesced": t.is_sparse and t.is_coalesced(),
        }


def _unsupported_kind(t: Tensor) -> str:
    """Return the property of a tensor that keeps it from being saved."""
    if t.is_meta:
        return "meta"
    if t.is_nested:
        return "nested"
    if t.is_mkldnn:
        return "MKL-DNN"
    return str(t.dtype)


def _resolved(t: Tensor) -> Tensor:
    """Return a tensor whose memory holds its values, without a pending reduction, conjugation or negation."""
    if isinstance(t, DTensor) and any(p.is_partial() for p in t.placements):
        t = t.redistribute(placements=[Replicate() if p.is_partial() else p for p in t.placements])
    if t.is_conj() or t.is_neg():
        t = t.resolve_conj().resolve_neg()
    return t


class _Decoder:
    def __init__(self, tensors: Mapping[str, Tensor], references: References) -> None:
        self._tensors = tensors
        self._references = references

    def decode(self, node: Any) -> Any:
        """Rebuild a value. A node's keys tell its kind, and a method returns None for a kind that it doesn't handle."""
        if isinstance(node, list):
            return [each if type(each) in _NUMBERS else self.decode(each) for each in node]
        if not isinstance(node, dict):
            return credentials.reveal(node) if type(node) is str else node
        if "parameter" in node:  # it takes precedence over the stored tensor
            return self._references[node["parameter"]]
        if "tensor" in node:
            return self._tensors[node["tensor"]]
        if (collection := self._collection(node)) is not None:
            return collection
        if (array := self._array(node)) is not None:
            return array
        if (value := self._simple_value(node)) is not None:
            return value
        return self._object(node)

    def _collection(self, node: Mapping[str, Any]) -> Any:
        match node:
            case {"dict": items, "factory": factory}:
                return defaultdict(self.decode(factory), self._items(items))
            case {"dict": items}:
                return _BUILTINS[node["type"]](self._items(items)) if "type" in node else self._items(items)
            case {"tuple": items, "class": name}:
                return find_class(name, tuple, lambda kind: hasattr(kind, "_make"))._make(self.decode(items))
            case {"tuple": items}:
                return torch.Size(items) if "type" in node else tuple(self.decode(items))
            case {"deque": items, "maxlen": maxlen}:
                return deque(self.decode(items), maxlen)
            case {"set": members, "type": kind}:
                return _BUILTINS[kind](self.decode(members))
        return None

    def _array(self, node: Mapping[str, Any]) -> Any:
        """Rebuild a NumPy value, or a tensor that is stored as other tensors."""
        match node:
            case {"value": value, "numpy": dtype}:
                return np.dtype(dtype).type(value)
            case {"array": data, "dtype": dtype, "shape": shape}:
                array = np.frombuffer(self.decode(data).cpu().numpy().tobytes(), dtype)
                return array[0] if shape is None else array.reshape(shape).copy()
            case {"view_as_complex": real}:
                return torch.view_as_complex(self.decode(real))
            case {"expand": compact, "shape": shape}:
                return self.decode(compact).expand(shape)
            case {"sparse": parts, "layout": "torch.sparse_coo", "shape": shape, "coalesced": coalesced}:
                indices, values = self.decode(parts)
                return torch.sparse_coo_tensor(
                    indices, values, shape, device=values.device, is_coalesced=coalesced, check_invariants=True
                )
            case {"sparse": parts, "layout": name, "shape": shape}:
                (compressed, plain, values) = self.decode(parts)
                layout = vars(torch)[name.removeprefix("torch.")]
                return torch.sparse_compressed_tensor(
                    compressed, plain, values, shape, layout=layout, check_invariants=True
                )
        return None

    def _simple_value(self, node: Mapping[str, Any]) -> Any:
        match node:
            case {"complex": parts}:
                return complex(*parts)
            case {"bytes": digits, "type": kind}:
                return _BUILTINS[kind](bytes.fromhex(digits))
            case {"range": bounds}:
                return range(*bounds)
            case {"path": path}:
                return Path(path)
            case {"timedelta": parts}:
                return timedelta(*parts)
            case {"text": text, "type": kind}:
                return TEXT_PARSERS[kind](text)
            case {"torch.dtype": name}:
                return dtype_named(name)
            case {"device": kind, "index": index}:
                return torch.device(kind, index)
            case {"numpy.dtype": name}:
                return np.dtype(name)
            case {"builtin": name}:
                return _BUILTINS[name]
        return None

    def _object(self, node: Mapping[str, Any]) -> Any:
        match node:
            case {"enum": value, "class": name}:
                return find_class(name, Enum, lambda kind: issubclass(kind, Enum))(self.decode(value))
            case {"state_dict": state, "reference": name}:
                self._references[name].load_state_dict(self.decode(state))
                return self._references[name]
            case {"attributes": items}:
                instance = self._instance(node)
                for field, value in self._items(items).items():
                    object.__setattr__(instance, field, value)
                return instance
            case {"reference": name}:
                return self._references[name]
            case {"id": name}:
                return id(self._references[name])
        raise DataError(
            f"the stored state has a value of an unknown kind ({', '.join(node)}), probably from a newer version: "
            "update outlast"
        )

    def _items(self, items: list[Any]) -> dict[Any, Any]:
        return {_hashable(self.decode(k)): v if type(v) in _NUMBERS else self.decode(v) for k, v in items}

    def _instance(self, node: Mapping[str, Any]) -> Any:
        if "reference" in node:
            return self._references[node["reference"]]
        if "copy" in node:
            return copy.copy(self.decode(node["copy"]))
        kind = find_class(node["class"], object, lambda kind: dataclasses.is_dataclass(kind) or kind in _NAMESPACES)
        return kind() if kind in _NAMESPACES else object.__new__(kind)


def _hashable(key: Any) -> Any:
    """Return a dictionary key with lists converted to tuples; older checkpoints store tuples as lists."""
    if type(key) is str:
        # Keys in source code are interned too. Pickle observes identity, so `torch.save` would write other bytes.
        return sys.intern(key)
    return tuple(map(_hashable, key)) if isinstance(key, list) else key


def _code_of(value: Any) -> Any:
    return getattr(value, "__code__", type(value))


def _is_plain_instance(value: Any) -> bool:
    """Return whether an object's `__dict__` is all of its state."""
    kind = type(value)
    return (
        kind.__basicsize__ == argparse.Namespace.__basicsize__
        and kind.__new__ is object.__new__
        and hasattr(value, "__dict__")
        and all(getattr(kind, name) is getattr(object, name) for name in ("__reduce__", "__getstate__"))
    )
