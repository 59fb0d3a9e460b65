"""The types of the event fields, and the checks by which live readers skip a damaged event. Imports no torch.

Every reader checks only the fields that it uses. Those of the audit are declared in `outlast.audit.records`.
"""

import contextlib
import math
import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from outlast.config import MAX_LEASED
from outlast.events import MAX_STEP_GAP, parse_ranges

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


FIELD_TYPES: dict[str, Validator] = {
    **dict.fromkeys(("group", "ranks", "step", "steps", "round", "fragment", "unit", "unit_samples"), count),
    **dict.fromkeys(("seq_len", "tokens", "checked", "parameters", "sent_bytes", "arithmetic"), count),
    **dict.fromkeys(("max_groups", "global_batch_size"), count),
    **dict.fromkeys(("pid", "code"), integer),
    **dict.fromkeys(("loss", "lr", "grad_norm", "restart_in"), number),
    **dict.fromkeys(("t", "seconds", "steps_seconds", "started"), seconds),
    **dict.fromkeys(("life", "member", "machine", "wrong", "launch", "trainer", "path", "parent", "skip"), string),
    **dict.fromkeys(("key", "lineage", "previous", "hash", "data", "outer", "sha256"), string),
    **dict.fromkeys(("action", "target", "cause", "reason", "why", "skipped", "host", "monitor"), string),
    **dict.fromkeys(("drop", "exchange", "finite", "last", "greater_is_better"), boolean),
    **dict.fromkeys(("trajectory", "members", "excluded"), json_object),
    "active": member_names,
    "checkpoint_store": string,
    "by": assignment,
    "changes": setting_changes,
    "groups": numbers,
    "hosts": mapping_of(string),
    "samples": span,
    "shares": span,
    "texts": mapping_of(string),
    "units": num_units,
    "weights": mapping_of(count),
}
"""The type of each field that is read, unless a reader declares another for one kind of event."""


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
_NULLABLE = ("loss", "lr", "grad_norm", "by", "restart_in", "shares")


def _fields(*required: str, if_present: tuple[str, ...] = (), **other_types: Validator) -> _Fields:
    """Declare the fields that live readers use. `other_types` are required too, but differ from `FIELD_TYPES`."""
    fields: _Fields = {}
    for name in (*required, *if_present):
        fields[name] = optional(FIELD_TYPES[name]) if name in _NULLABLE else FIELD_TYPES[name], name in required
    return fields | {name: (read, True) for name, read in other_types.items()}


_COMMON = _fields(if_present=("group", "life"))
_OPTIONAL_AT_START = ("pid", "host", "trainer", "trajectory", "units", "shares", "max_groups")
_KINDS = {
    "start": _fields("group", "life", "step", "steps", if_present=_OPTIONAL_AT_START),
    "shares": _fields(if_present=("shares", "max_groups")),
    "batch": _fields("global_batch_size"),
    "unit": _fields("life"),
    "commit": _fields("group", "life", "step", "loss", "tokens", if_present=("seconds", "lr", "grad_norm", "by")),
    "validation": _fields("step", loss=optional(finite)),
    "evaluation": _fields("step", if_present=("monitor", "greater_is_better"), values=mapping_of(optional(finite))),
    "times": _fields("group", "life", phases=mapping_of(seconds)),
    "prompts": _fields("step", "texts"),
    "checkpoint": _fields("action", "step", if_present=("path",)),
    "digest": _fields("life", "step", "sha256"),
    "undo": _fields("step"),
    "exit": _fields("life"),
    "quorum": _fields("members", if_present=("hosts",)),
    "plan": _fields("exchange", "reason"),
    "retry": _fields("step", "cause"),
    "heal": _fields("group", "life", "step", "seconds"),
    "excluded": _fields("round", "member", "machine", "reason"),
    "bucket": _fields("group", "life", "step", "path", "why"),
    "wrong": _fields("machine"),
    "suspect": _fields("machine", steps=optional(step_range)),
    "launch": _fields(if_present=("host", "started", "checkpoint_store")),
    "stop": _fields(members=member_names),
    "spawn": _fields("group"),
    "died": _fields("group", "pid", "code", "restart_in", "reason"),
    "lost": _fields("launch"),
    "chaos": _fields("action", "target"),
    "lighthouse": _fields("action"),
    "join": _fields("groups"),
    "leave": _fields("groups"),
    "end": _fields("code", "reason"),
}
_FIELDS = {kind: _COMMON | fields for kind, fields in _KINDS.items()}
_ROUND = _fields("round", "fragment", "seconds", if_present=("weights", "sent_bytes", "steps_seconds"))
_CHECKPOINT_ACTIONS = {"save": _fields("path"), "store": _fields("path"), "fail": _fields("path", "why")}


class EventChecker:
    """Checks the events of one run. Each file's events must be given in order."""

    def __init__(self) -> None:
        self._highest_step = self._previous_step = 0

    def check(self, event: Mapping[str, Any]) -> None:
        """Check a result of `events.parse_event`. Unknown kinds and fields are accepted.

        Raises:
            ValueError: The event is damaged. The message completes a sentence that starts with "the event".
        """
        kind = event["kind"]
        _check_fields(event, _FIELDS.get(kind, _COMMON))
        if kind == "checkpoint":
            _check_fields(event, _CHECKPOINT_ACTIONS.get(event["action"], {}))
        elif kind == "commit":
            _check_fields(event, _ROUND if "round" in event else {})
            # A second commit near the first confirms a jump, in case the event that explains it was damaged.
            reached, self._previous_step = max(self._highest_step, self._previous_step), event["step"]
            if event["step"] > reached + MAX_STEP_GAP:
                raise ValueError(f"commits step {event['step']}; expected a step soon after {reached}")
        if kind in ("start", "heal", "commit"):
            self._highest_step = max(self._highest_step, event["step"])


def _check_fields(event: Mapping[str, Any], fields: _Fields) -> None:
    for name, (read, is_required) in fields.items():
        if is_required or name in event:
            read_field(event, name, read)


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
