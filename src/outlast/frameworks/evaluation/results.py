"""The bytes in which the results of an evaluation's batches travel between groups."""

import json

from outlast.core.gradients import side_values
from outlast.core.replication.protocol.evaluation import BlockResult
from outlast.programs.effects.record import Effect, EffectRecord, decode_effects

MAX_RECORD_BYTES = 64 << 20


def encode_batch(record: EffectRecord) -> bytes:
    """Serialize the effects of a batch."""
    return side_values.encode({"effects": record.encode()})


def decode_batch(encoded: bytes) -> list[Effect]:
    """Return the effects that `encode_batch` has serialized."""
    return decode_effects(side_values.decode(encoded)["effects"])


def encode_block(result: BlockResult) -> bytes:
    """Serialize the result of a block."""
    return side_values.join([json.dumps([result.obstacle, result.is_lasting]).encode(), *result.records])


def decode_block(encoded: bytes) -> BlockResult:
    """Return the result that `encode_block` has serialized."""
    header, *records = side_values.split(encoded)
    return BlockResult(records, *json.loads(header))
