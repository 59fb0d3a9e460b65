"""Serialization of values that groups send each other: a JSON header, then raw tensor bytes. No pickle."""

import json
import math
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

from torch import Tensor

from outlast.core.checkpoint.serialization import NO_REFERENCES, References, flatten, unflatten
from outlast.core.gradients.numerics.tensor_hash import dtype_named, tensor_bytes, tensor_from_bytes
from outlast.core.parallel.devices import decode_device, encode_device
from outlast.errors import UserError


def encode(values: Mapping[str, Any], what: str = "microbatch.values", references: References = NO_REFERENCES) -> bytes:
    """Serialize nested Python values and tensors, which an error calls `what`. An empty mapping becomes empty bytes.

    Raises:
        UserError: A value has an unsupported type.
    """
    if not values:
        return b""
    tensors: dict[str, Tensor] = {}
    try:
        plain = flatten(dict(values), what, tensors, references)
    except UserError as e:
        raise UserError(f"{what} can't be sent to other groups: {e}") from None
    tensors = {name: t.to_dense().resolve_conj().resolve_neg() for name, t in tensors.items()}
    layout = [[name, str(t.dtype), t.shape, encode_device(t.device)] for name, t in tensors.items()]
    return b"".join([json.dumps([plain, layout]).encode(), b"\n", *map(tensor_bytes, tensors.values())])


def decode(encoded: bytes, references: References = NO_REFERENCES) -> dict[str, Any]:
    """Deserialize a microbatch's `microbatch.values` from the bytes that `encode` produced."""
    if not encoded:
        return {}
    start = encoded.index(b"\n") + 1
    plain, layout = json.loads(encoded[:start])
    tensors: dict[str, Tensor] = {}
    for name, dtype_name, shape, *device in layout:
        dtype = dtype_named(dtype_name)
        end = start + math.prod(shape) * dtype.itemsize
        t = tensor_from_bytes(encoded[start:end], dtype, shape)
        tensors[name] = t.to(decode_device(*device) if device else "cpu")
        start = end
    return unflatten(plain, tensors, references)


def join(parts: Sequence[bytes]) -> bytes:
    """Concatenate byte strings so that `split` can separate them."""
    return b"".join([json.dumps([*map(len, parts)]).encode(), b"\n", *parts])


def split(joined: bytes) -> list[bytes]:
    """Return the byte strings that `join` was given."""
    start = joined.index(b"\n") + 1
    return [joined[a:b] for a, b in pairwise(accumulate(json.loads(joined[:start]), initial=start))]
