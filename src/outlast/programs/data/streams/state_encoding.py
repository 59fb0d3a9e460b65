"""Conversion of a dataset's state to bytes and back, without pickle.

Existing checkpoints contain this format, so it can't change.
"""

import base64
import json
import math
import zlib
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import numpy as np
import torch

from outlast.programs.state import value_encoding
from outlast.utils.messages import credentials
from outlast.utils.messages.log import logger

_NUMBERS = (bool, int, float, type(None))
_COLLECTIONS = {"tuple": tuple, "set": set, "frozenset": frozenset}


def encode_state(state: Any) -> bytes:
    """Return nested containers of plain values, tensors and arrays as compressed JSON.

    Raises:
        TypeError: The state has a value of another type.
    """
    return zlib.compress(json.dumps(_encode(state)).encode(), 1)


def decode_state(encoded: bytes) -> Any:
    """Rebuild the state that `encode_state` was given."""
    return json.loads(zlib.decompress(encoded), object_hook=_decode)


def _has_own_format(value: Any) -> bool:
    """Return whether this module's own format, which stored positions have, gives a value back as the same type."""
    if isinstance(value, torch.Tensor):
        return value.dtype is not torch.bfloat16  # NumPy has no such type
    return type(value) in (list, dict, deque, bytes, *_COLLECTIONS.values()) or isinstance(
        value, np.ndarray | np.generic
    )


def _encode(value: Any) -> Any:
    if type(value) in _NUMBERS:
        return value
    if type(value) is str:
        return value if (concealed := credentials.conceal(value)) == value else {"secret": concealed}
    if not _has_own_format(value):
        with suppress(value_encoding.UnsupportedValue):  # a library's list or mapping is stored as a plain one
            return {"value": value_encoding.encode(value, max_inline_elements=math.inf).text}
    if isinstance(value, list):
        return [item if type(item) in _NUMBERS else _encode(item) for item in value]
    if isinstance(value, Mapping):
        return {"dict": [[_encode(key), _encode(item)] for key, item in value.items()]}
    if type(value) in _COLLECTIONS.values():
        return {type(value).__name__: _encode(list(value))}
    if isinstance(value, deque):
        return {"deque": [_encode(list(value)), value.maxlen]}
    if isinstance(value, bytes):
        return {"bytes": base64.b64encode(value).decode()}
    if isinstance(value, torch.Tensor):
        return {"tensor": _encode(value.detach().numpy())}
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject and not value.dtype.fields:
        shape = value.shape if isinstance(value, np.ndarray) else None
        return {"array": [_encode(value.tobytes()), value.dtype.str, shape]}
    raise TypeError(f"a {type(value).__name__} can't be saved")


@cache
def _warn_of_placeholder() -> None:
    logger.warning(
        "warning: the dataset's state held a secret that this process doesn't have, and now holds a placeholder. Set "
        "the secret before training, or obtain it again in load_state_dict()"
    )


def _decode(node: dict[str, Any]) -> Any:
    ((kind, content),) = node.items()
    match kind:
        case "value":
            return value_encoding.decode([content, ()])
        case "secret":
            if credentials.has_placeholder(text := credentials.reveal(content)):
                _warn_of_placeholder()
            return text
        case "dict":
            return dict(content)
        case "deque":
            return deque(*content)
        case "bytes":
            return base64.b64decode(content)
        case "tensor":
            return torch.from_numpy(content)
        case "array":
            data, dtype, shape = content
            array = np.frombuffer(data, dtype)
            return array[0] if shape is None else array.reshape(shape).copy()
    return _COLLECTIONS[kind](content)
