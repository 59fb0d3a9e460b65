"""Serialization of side values (`microbatch.values`): a JSON header, then raw tensor bytes. No pickle."""

import json
import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from outlast.errors import UserError
from outlast.gradients.numerics.tensor_hash import tensor_bytes
from outlast.state.checkpoint.serialization import flatten, unflatten


def encode(values: Mapping[str, Any]) -> bytes:
    """Serialize nested Python values and tensors. An empty mapping becomes empty bytes.

    Raises:
        UserError: A value has an unsupported type.
    """
    if not values:
        return b""
    tensors: dict[str, Tensor] = {}
    try:
        plain = flatten(dict(values), "microbatch.values", tensors)
    except UserError as e:
        raise UserError(f"microbatch.values can't be sent to other groups: {e}") from None
    tensors = {name: t.to_dense().resolve_conj().resolve_neg() for name, t in tensors.items()}
    layout = [[name, str(t.dtype).removeprefix("torch."), list(t.shape)] for name, t in tensors.items()]
    return b"".join([json.dumps([plain, layout]).encode(), b"\n", *map(tensor_bytes, tensors.values())])


def decode(encoded: bytes) -> dict[str, Any]:
    """Deserialize a microbatch's `microbatch.values` from the bytes that `encode` produced. Tensors are on the CPU."""
    if not encoded:
        return {}
    start = encoded.index(b"\n") + 1
    plain, layout = json.loads(encoded[:start])
    tensors: dict[str, Tensor] = {}
    for name, dtype_name, shape in layout:
        dtype = getattr(torch, dtype_name)
        end = start + math.prod(shape) * dtype.itemsize
        data = bytearray(encoded[start:end])
        tensors[name] = torch.frombuffer(data, dtype=dtype).view(shape) if data else torch.empty(shape, dtype=dtype)
        start = end
    return unflatten(plain, tensors)
