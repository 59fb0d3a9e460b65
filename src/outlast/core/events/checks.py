"""Validates stored events by their declarations in `core/events/kinds.py`. Imports no torch."""

import contextlib
import math
import re
from collections.abc import Callable, Mapping
from functools import cache, lru_cache
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, get_args, get_origin, get_type_hints

from outlast.config import MAX_LEASED
from outlast.core.events import MAX_STEP_GAP, kinds, parse_ranges
from outlast.core.events.reason_codes import ReasonCode

Validator = Callable[[Any], Any]
"""Returns the parsed value of an event field, or raises ValueError with the expected form."""

_MEMBER = re.compile(r"g([0-9]{1,18})(?![^:.])")


def group_number(name: str) -> int | None:
    """Return the group in a member name (`g1:3fa2`) or a fault's target (`g1`, `g1.0`), or None if there is none."""
    return int(match[1]) if (match := _MEMBER.match(name)) else None


def count_microbatches(ranges: str) -> int:
    """Return the number of microbatches in ranges such as "0-3,7". Raise ValueError if they are malformed."""
    return _count_short(ranges) if len(ranges) < 100 else _count(ranges)


def _count(ranges: str) -> int:
    return sum(part.stop - part.start for part in parse_ranges(ranges))


_count_short = lru_cache(4096)(_count)  # most steps repeat the same assignment


# --- Field types -----------------------------------------------------------------------------------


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
    """Check that an event field is a 64-bit integer."""
    if type(value) is not int:
        raise ValueError("expected an integer")
    if abs(value) >= 2**63:
        raise ValueError("expected a 64-bit integer")
    return value


def number(value: Any) -> float:
    """Check that an event field is an integer or float, and return it as a float."""
    if type(value) not in (int, float):
        raise ValueError("expected a number")
    try:
        return float(value)
    except OverflowError:
        raise ValueError("expected a number within the range of float64") from None


def finite(value: Any) -> float:
    """Check that an event field is a finite number, and return it as a float."""
    if not math.isfinite(result := number(value)):
        raise ValueError("expected a finite number")
    return result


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


def epoch_span(value: Any) -> tuple[int, int, int]:
    """Check that an event field is `[epoch, first, end]`, which denotes a range of an epoch's batches."""
    if not isinstance(value, list) or len(value) != 3:
        raise ValueError("expected an epoch and a range of its batches, as three integers")
    return count(value[0]), count(value[1]), count(value[2])


def step_range(value: Any) -> tuple[int, int]:
    """Check that an event field is a pair of integers `[first, last]` that denotes steps, including both."""
    if not isinstance(value, list) or len(value) != 2 or count(value[0]) > count(value[1]):
        raise ValueError("expected a first and a last step")
    return value[0], value[1]


def assignment(value: Any) -> dict[str, str]:
    """Check that an event field maps member names to ranges of microbatches, without expanding the ranges."""
    with contextlib.suppress(ValueError):
        if all(
            (not name or group_number(name) is not None) and count_microbatches(string(held)) <= MAX_LEASED
            for name, held in json_object(value).items()
        ):
            return value
    raise ValueError(f"expected ranges of at most {MAX_LEASED:,} microbatches by member name")


def mapping_of(read: Validator) -> Validator:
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


def optional(read: Validator) -> Validator:
    """Return a validator that accepts null and any value that the validator `read` accepts."""
    return lambda value: None if value is None else read(value)


_VALIDATORS: dict[object, Validator] = {
    bool: boolean,
    int: integer,
    float: number,
    str: string,
    ReasonCode: string,
    kinds.Count: count,
    kinds.MicrobatchCount: num_units,
    kinds.Finite: finite,
    kinds.Seconds: seconds,
    kinds.Pair: span,
    kinds.EpochSpan: epoch_span,
    kinds.FirstAndLastStep: step_range,
    kinds.GroupNumbers: numbers,
    kinds.MemberNames: member_names,
    kinds.Assignment: assignment,
    kinds.SettingChanges: setting_changes,
    kinds.JsonObject: json_object,
}


def validator_of(field_type: Any) -> Validator:
    """Return the validator for the type of a declared field."""
    if NoneType in get_args(field_type):
        return optional(validator_of(without_none(field_type)))
    if get_origin(field_type) is Literal:
        return string  # a later release may add values
    if get_origin(field_type) is Mapping and field_type not in _VALIDATORS:
        _, value_type = get_args(field_type)
        return mapping_of(validator_of(value_type))
    return _VALIDATORS[field_type]


def without_none(field_type: Any) -> Any:
    """Return `X` for the type `X | None`, and any other type unchanged."""
    if NoneType not in get_args(field_type):
        return field_type
    (other,) = set(get_args(field_type)) - {NoneType}
    return other


# --- Declarations ----------------------------------------------------------------------------------


class DeclaredField(NamedTuple):
    """The type of a field, and its mark if it has one."""

    type: Any
    mark: kinds.Mark | None


@cache
def declared_fields(declaration: type) -> dict[str, DeclaredField]:
    """Return the fields of a class in `core/events/kinds.py` by name."""
    return {name: _parse_annotation(hint) for name, hint in get_type_hints(declaration, include_extras=True).items()}


def _parse_annotation(hint: Any) -> DeclaredField:
    if get_origin(hint) is NotRequired:
        (hint,) = get_args(hint)
    if get_origin(hint) is not Annotated or not isinstance(get_args(hint)[-1], kinds.Mark):
        return DeclaredField(hint, None)
    base, *notes, mark = get_args(hint)  # Python flattens `Needed[Count]` into one annotation
    return DeclaredField(Annotated[base, *notes] if notes else base, mark)


def kind_of(declaration: type) -> str:
    """Return the `kind` of the events that a class in `core/events/kinds.py` declares."""
    (kind,) = get_args(declared_fields(declaration)["kind"].type)
    return kind


def read_field(event: Mapping[str, Any], name: str, read: Validator) -> Any:
    """Return the validated value of an event's field.

    Raises:
        ValueError: The field is missing or invalid. The message completes a sentence that starts with "the event".
    """
    if name not in event:
        raise ValueError(f"has no field {name!r}")
    try:
        return read(event[name])
    except ValueError as e:
        raise ValueError(f"has {name} = {str(event[name])[:60]!r}; {e}") from None


# --- Live readers: the launcher, alerts and the dashboard ------------------------------------------

_Fields = dict[str, tuple[Validator, bool]]
"""Field name -> its validator, and whether the field is required."""


@cache
def _marked_fields(declaration: type) -> _Fields:
    """Return the fields of a declaration that the live readers check. A group's header is checked in every event."""
    fields = declared_fields(kinds.GroupHeader) | declared_fields(declaration)
    return {name: (validator_of(f.type), f.mark is kinds.Mark.NEEDED) for name, f in fields.items() if f.mark}


_DECLARATIONS = {kind_of(each): each for each in get_args(kinds.Event) if each is not kinds.Round}


def declaration_of(event: Mapping[str, Any]) -> type:
    """Return the class that declares an event. For an unknown kind, return that of the header."""
    if event["kind"] == "commit" and "round" in event:
        return kinds.Round
    return _DECLARATIONS.get(event["kind"], kinds.Header)


class EventChecker:
    """Checks the events of one run. Each file's events must be given in order."""

    def __init__(self) -> None:
        self._highest_step = self._previous_step = 0

    def check(self, event: Mapping[str, Any]) -> None:
        """Check a result of `events.parse_events`. Unknown kinds and fields are accepted.

        Raises:
            ValueError: The event is damaged. The message completes a sentence that starts with "the event".
        """
        kind = event["kind"]
        for name, (read, is_needed) in _marked_fields(declaration_of(event)).items():
            if is_needed or name in event:
                read_field(event, name, read)
        if kind == "checkpoint":
            for name in kinds.NEEDED_FOR_ACTION.get(event["action"], ()):
                read_field(event, name, string)
        elif kind == "commit":
            # A second commit near the first confirms a jump, in case the event that explains it was damaged.
            reached, self._previous_step = max(self._highest_step, self._previous_step), event["step"]
            if event["step"] > reached + MAX_STEP_GAP:
                raise ValueError(f"commits step {event['step']}; expected a step soon after {reached}")
        if kind in ("start", "heal", "commit"):
            self._highest_step = max(self._highest_step, event["step"])


def describe_damage(path: Path, problem: str) -> str:
    """Return the line that reports a skipped event. The arguments are those of `events.OnDamaged`."""
    return f"skipped a damaged event in events/{path.name}: it {problem}"


class DamageReporter:
    """An `events.OnDamaged` callback that passes a line about the first damaged event of each file to `log`."""

    def __init__(self, log: Callable[[str], object]) -> None:
        self._log = log
        self._reported: set[Path] = set()

    def __call__(self, path: Path, problem: str) -> None:
        """Report a skipped event, unless one of the same file has been reported."""
        if path not in self._reported:
            self._reported.add(path)
            self._log(f"{describe_damage(path, problem)}; `outlast audit` checks the run")
