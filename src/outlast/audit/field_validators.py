"""Validators for event fields. Each returns the parsed JSON value, or raises ValueError with the expected form."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from outlast.audit.range_set import RangeSet
from outlast.config import MAX_LEASED
from outlast.event_checks import is_step_range
from outlast.events import from_ranges, parse_ranges


def count(value: Any) -> int:
    """Check that an event field is a non-negative 64-bit integer."""
    if type(value) is not int or value < 0:
        raise ValueError("expected a non-negative integer")
    if value >= 2**63:
        raise ValueError("expected an integer below 2**63")
    return value


def num_units(value: Any) -> int:
    """Check that an event field is a valid number of microbatches in a step."""
    if type(value) is not int or not 0 <= value <= MAX_LEASED:
        raise ValueError(f"expected an integer from 0 to {MAX_LEASED}")
    return value


def integer(value: Any) -> int:
    """Check that an event field is an integer."""
    if type(value) is not int:
        raise ValueError("expected an integer")
    return value


def number(value: Any) -> float:
    """Check that an event field is an integer or float, and return it as a float."""
    if type(value) not in (int, float):
        raise ValueError("expected a number")
    try:
        return float(value)
    except OverflowError:
        raise ValueError("expected a number within the range of float64") from None


def seconds(value: Any) -> float:
    """Check that an event field is a time or a duration, small enough that sums of them stay finite."""
    if not -1e15 < (result := number(value)) < 1e15:
        raise ValueError("expected a finite number of seconds")
    return result


def string(value: Any) -> str:
    """Check that an event field is a string."""
    if not isinstance(value, str):
        raise ValueError("expected a string")
    return value


def boolean(value: Any) -> bool:
    """Check that an event field is a boolean."""
    if not isinstance(value, bool):
        raise ValueError("expected true or false")
    return value


def json_object(value: Any) -> dict[str, Any]:
    """Check that an event field is a JSON object."""
    if not isinstance(value, dict):
        raise ValueError("expected a JSON object")
    return value


def setting_changes(value: Any) -> dict[str, tuple[Any, Any]]:
    """Check that an event field is a mapping from each changed setting to its old and new value."""
    if not all(isinstance(pair, list) and len(pair) == 2 for pair in json_object(value).values()):
        raise ValueError("expected a JSON object of [old, new] pairs")
    return {key: (old, new) for key, (old, new) in value.items()}


def span(value: Any) -> tuple[int, int]:
    """Check that an event field is a pair of integers `[first, end]` that denotes a range excluding `end`."""
    if not isinstance(value, list) or len(value) != 2:
        raise ValueError("expected a range as two integers, [first, end), that excludes end")
    return count(value[0]), count(value[1])


def step_range(value: Any) -> tuple[int, int]:
    """Check that an event field is a pair of integers `[first, last]` that denotes steps, including both."""
    if not is_step_range(value):
        raise ValueError("expected a first and a last step")
    return value[0], value[1]


def microbatch_ranges(value: Any) -> frozenset[int]:
    """Parse ranges of microbatch indices within a step or a round."""
    try:
        return _few_microbatches(string(value))
    except ValueError:
        pass
    try:
        return frozenset(from_ranges(string(value), MAX_LEASED))
    except ValueError:
        raise ValueError('expected ranges of microbatch indices, like "0-3,7"') from None


@lru_cache(maxsize=512)
def _few_microbatches(text: str) -> frozenset[int]:
    """Parse a small set of microbatch indices. Most steps repeat the same sets, so their records share the objects."""
    if len(text) > 1024:
        raise ValueError("too long to cache")
    return frozenset(from_ranges(text, MAX_LEASED, max_count=1024))


def work_unit_ranges(value: Any) -> RangeSet:
    """Parse ranges of work unit indices, which count microbatches from the start of the run."""
    try:
        parts = list(parse_ranges(string(value)))
        if sum(part.stop - part.start for part in parts) > MAX_LEASED:
            raise ValueError("too many microbatches")
        return RangeSet.from_spans((part.start, part.stop) for part in parts)
    except ValueError:
        raise ValueError('expected ranges of microbatch numbers, like "120-155,168"') from None


def mapping_of(read: Callable[[Any], Any]) -> Callable[[Any], dict[str, Any]]:
    """Return a validator for a JSON object whose values all pass the validator `read`."""
    return lambda value: {name: read(item) for name, item in json_object(value).items()}


def member_names(value: Any) -> tuple[str, ...]:
    """Check that an event field names replica groups, as a list or as the keys of a JSON object."""
    if not isinstance(value, list | dict) or not all(isinstance(name, str) for name in value):
        raise ValueError("expected a list of replica group names")
    return tuple(value)


def numbers(value: Any) -> tuple[int, ...]:
    """Check that an event field is a list of non-negative integers."""
    if not isinstance(value, list):
        raise ValueError("expected a list of non-negative integers")
    return tuple(count(v) for v in value)


def optional(read: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a validator that accepts null and any value that the validator `read` accepts."""
    return lambda value: None if value is None else read(value)
