"""Sending state that may differ between replica groups (`compared = False`) to a group that replays a missed step."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.checkpoint.serialization import unflatten
from outlast.core.gradients.numerics.tensor_hash import dtype_named, tensor_bytes, tensor_from_bytes
from outlast.core.parallel.devices import decode_device, encode_device
from outlast.programs.state.export_restore import load_object
from outlast.programs.state.stateful_objects import CapturedState, StatefulObjects, display_name

MAX_BYTES = 1024
"""The size limit for a tensor that is sent with each step. The receiving group keeps its own copy of larger ones."""


def export_uncompared(objects: StatefulObjects, capture: CapturedState) -> dict[str, Any]:
    """Return, as JSON, the state of objects that may differ between replica groups (`compared = False`).

    It is sent to a group that replays an update. Large tensors and objects with `followed = False` are omitted.
    """
    skipped = {
        key for key, o in objects.named.items() if getattr(o, "compared", True) or not getattr(o, "followed", True)
    }
    unfollowed = tuple(f"{key}." for key, o in objects.named.items() if not getattr(o, "followed", True))
    names = capture.tensors.keys() - capture.shared.keys()
    tensors = {name: capture.tensors[name] for name in names if not name.startswith(unfollowed)}
    return {
        "plain": {key: node for key, node in capture.plain.items() if key not in skipped},
        "tensors": {
            name: [str(t.dtype), [*t.shape], encode_device(t.device), tensor_bytes(t).hex()]
            for name, t in tensors.items()
            if 0 < t.nbytes <= MAX_BYTES and not isinstance(t, DTensor)
        },
    }


def load_uncompared(objects: StatefulObjects, capture: CapturedState, exported: Mapping[str, Any]) -> bool:
    """Load a peer's state of the objects that groups don't compare, and return whether anything changed."""
    if not objects.ranks.any(exported != export_uncompared(objects, capture)):
        return False
    tensors: dict[str, Tensor] = dict(capture.tensors)
    for name, (dtype, shape, device, digits) in exported["tensors"].items():
        tensors[name] = tensor_from_bytes(bytes.fromhex(digits), dtype_named(dtype), shape).to(decode_device(device))
    for key, node in exported["plain"].items():
        try:
            state = unflatten(node, tensors, objects.references)
        except KeyError:  # a large tensor that only the other group has
            continue
        load_object(objects.named[key], display_name(key), state)
    return True
