"""The form in which a batch's result and its effects travel between groups."""

import json
from typing import Any

import torch
from torch import Tensor

from outlast.gradients import side_values
from outlast.replication.protocol.evaluation import BlockResult
from outlast.state.tracking.objects import fill
from outlast.state.value_encoding import Decoder, Encoder, UnsupportedValue

MAX_RECORD_BYTES = 64 << 20


class BatchRecord:
    """What a batch that is computed ahead leaves for all groups to replay, as a list of events.

    Attributes:
        obstacle: Why the batch can't be replayed, or an empty string.
    """

    def __init__(self) -> None:
        self._events: list[Any] = []
        self._tensors: list[Tensor] = []
        self._num_bytes, self.obstacle = 0, ""

    def add(self, name: str, *event: Any) -> None:
        """Record a copy of some plain values and tensors. If they can't be sent, `name` describes them to the user."""
        encoder = _StridedEncoder()
        try:
            self._events.append(encoder.encode(event))
        except (UnsupportedValue, RecursionError):
            self.obstacle = self.obstacle or f"{name} can't be sent to other groups"
            return
        self._num_bytes += sum(t.nbytes for t in encoder.tensors)
        if self._num_bytes > MAX_RECORD_BYTES:
            self.obstacle = self.obstacle or f"{name} has more than {MAX_RECORD_BYTES >> 20} MiB"
        else:
            self._tensors += [t.to("cpu", copy=True) for t in encoder.tensors]

    def encode(self) -> bytes:
        """Serialize the events."""
        return side_values.encode({"events": json.dumps(self._events), "tensors": self._tensors})


def decode_events(record: bytes) -> list[Any]:
    """Return the events that `BatchRecord.encode` has serialized."""
    values = side_values.decode(record)
    decoder = _StridedDecoder(values["tensors"])
    return [decoder.decode(event) for event in json.loads(values["events"])]


def encode_block(result: BlockResult) -> bytes:
    """Serialize the result of a block."""
    return side_values.join([json.dumps([result.obstacle, result.is_lasting]).encode(), *result.records])


def decode_block(encoded: bytes) -> BlockResult:
    """Return the result that `encode_block` has serialized."""
    header, *records = side_values.split(encoded)
    return BlockResult(records, *json.loads(header))


class _StridedEncoder(Encoder):
    """Also records a tensor's strides, because they decide the order in which a metric sums its elements."""

    def _tensor(self, tensor: Tensor) -> list[Any]:
        plain = super()._tensor(tensor)
        return plain if tensor.is_contiguous() else ["strided", tensor.stride(), plain]


class _StridedDecoder(Decoder):
    def decode(self, plain: Any) -> Any:
        match plain:
            case ["strided", strides, inner]:
                dense = super().decode(inner)
                tensor = torch.empty_strided(dense.shape, strides, dtype=dense.dtype, device=dense.device)
                fill(tensor, dense)
                return tensor
            case _:
                return super().decode(plain)
