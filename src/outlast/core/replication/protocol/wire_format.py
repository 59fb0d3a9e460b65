"""How the fields of a quorum request are converted to JSON, and back from a peer's untrusted JSON.

`MemberInfo` annotates each of its fields with one of these codecs.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from typing import Any

from outlast.config import MAX_LEASED
from outlast.core.events import from_ranges, to_ranges
from outlast.core.events.suspect_steps import parse_unchecked
from outlast.core.gradients.numerics.rounding import Summary
from outlast.core.replication.protocol.division.pace import SizeModel
from outlast.core.replication.protocol.division.piece_costs import SplitInfo
from outlast.core.replication.protocol.links.measurements import PayloadSizes


@dataclass(frozen=True)
class Codec:
    """Converts one field.

    Attributes:
        encode: Returns the JSON form of a value. It shares no mutable object with that value.
        decode: Returns the value of a JSON form, or raises an exception if that is malformed.
    """

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


def optional(codec: Codec) -> Codec:
    """Return the codec of a value that may be None."""
    return Codec(
        encode=lambda value: None if value is None else codec.encode(value),
        decode=lambda value: None if value is None else codec.decode(value),
    )


def tuple_of(codec: Codec) -> Codec:
    """Return the codec of a tuple, given that of its elements."""
    return Codec(
        encode=lambda values: [codec.encode(value) for value in values],
        decode=lambda values: tuple(codec.decode(value) for value in values),
    )


def mapping(key_type: type[int] | type[str], codec: Codec) -> Codec:
    """Return the codec of a mapping, given the type of its keys and the codec of its values."""
    return Codec(
        encode=lambda entries: {str(key): codec.encode(value) for key, value in entries.items()},
        decode=lambda entries: {key_type(key): codec.decode(value) for key, value in entries.items()},
    )


def clamped(lowest: int, highest: int) -> Codec:
    """Return the codec of an integer that is used in arithmetic, where a peer's value must not cause an error."""
    return Codec(encode=int, decode=lambda value: min(max(int(value), lowest), highest))


def _decode_split(values: Sequence[Any]) -> SplitInfo:
    piece_us, max_pieces, is_checked, obstacle, overlap_us, term_saving_us = values
    return SplitInfo(
        MICROSECONDS.decode(piece_us),
        int(max_pieces),
        bool(is_checked),
        str(obstacle),
        MICROSECONDS.decode(overlap_us),
        _SIGNED_MICROSECONDS.decode(term_saving_us),
    )


def _decode_size_model(values: Sequence[Any]) -> SizeModel:
    overhead, typical_size = values
    return SizeModel(clamped(0, 1 << 50).decode(overhead), SIZE.decode(typical_size))


BOOL = Codec(bool, bool)
INT = Codec(int, int)
STR = Codec(str, str)
SIZE = clamped(1, 1 << 50)
PACE = clamped(0, 1 << 40)
MICROSECONDS = clamped(0, 1 << 50)
_SIGNED_MICROSECONDS = clamped(-1 << 50, 1 << 50)
MICROBATCHES = Codec(to_ranges, lambda text: frozenset(from_ranges(text, MAX_LEASED)))
HASHES = mapping(int, tuple_of(INT))
SUMMARIES = mapping(int, tuple_of(Codec(str, Summary.decode)))  # a group keeps its own summaries as text
UNCHECKED_WORK = Codec(mapping(str, tuple_of(INT)).encode, parse_unchecked)
SPLIT_INFO = Codec(lambda split: list(astuple(split)), _decode_split)
PAYLOAD_SIZES = Codec(lambda sizes: list(astuple(sizes)), lambda values: PayloadSizes(*map(SIZE.decode, values)))
RATES = mapping(str, SIZE)
SIZE_MODEL = Codec(lambda model: list(astuple(model)), _decode_size_model)
