"""Checks of the event fields that the launcher, alerts and the dashboard use, so that they can skip a damaged event.

The audit has its own, stricter checks, because it must explain every defect. Imports no torch.
"""

import math
import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from outlast.config import MAX_LEASED
from outlast.events import MAX_STEP_GAP, parse_ranges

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


class _Type(NamedTuple):
    """The values that a field may have."""

    expected: str
    accepts: Callable[[Any], bool]
    is_required: bool = True


def _optional(base: _Type) -> _Type:
    return base._replace(is_required=False)


def _nullable(base: _Type) -> _Type:
    return _Type(f"{base.expected} or null", lambda value: value is None or base.accepts(value))


def is_step_range(value: Any) -> bool:
    """Return whether an event's field is a list of a first and a last step."""
    return type(value) is list and len(value) == 2 and all(map(_COUNT.accepts, value)) and value[0] <= value[1]


def _is_assignment(value: Any) -> bool:
    try:
        return type(value) is dict and all(
            (not name or group_number(name) is not None)
            and type(held) is str
            and count_microbatches(held) <= MAX_LEASED
            for name, held in value.items()
        )
    except ValueError:
        return False


_INTEGER = _Type("a 64-bit integer", lambda value: type(value) is int and abs(value) < 2**63)
_COUNT = _Type("a non-negative 64-bit integer", lambda value: type(value) is int and 0 <= value < 2**63)
_NUMBER = _Type("a number", lambda value: type(value) is float or _INTEGER.accepts(value))
_FINITE = _Type("a finite number", lambda value: _NUMBER.accepts(value) and math.isfinite(value))
_AMOUNT = _Type("a number below 2**63", lambda value: _NUMBER.accepts(value) and abs(value) < 2**63)
_STRING = _Type("a string", lambda value: type(value) is str)
_BOOLEAN = _Type("true or false", lambda value: type(value) is bool)
_OBJECT = _Type("an object", lambda value: type(value) is dict)
_TEXTS = _Type("an object of strings", lambda value: type(value) is dict and all(map(_STRING.accepts, value.values())))
_GROUPS = _Type("a list of group numbers", lambda value: type(value) is list and all(map(_COUNT.accepts, value)))
_STEP_RANGE = _Type("a first and a last step", is_step_range)
_ASSIGNMENT = _Type(f"ranges of at most {MAX_LEASED:,} microbatches by member name", _is_assignment)

_COMMON = {"group": _optional(_COUNT), "life": _optional(_STRING)}
_MEMBER_STEP = {"group": _COUNT, "life": _STRING, "step": _COUNT}
_KINDS: dict[str, dict[str, _Type]] = {
    "start": _MEMBER_STEP
    | {"steps": _COUNT, "pid": _optional(_COUNT), "trainer": _optional(_STRING), "trajectory": _optional(_OBJECT)},
    "unit": {"life": _STRING},
    "commit": _MEMBER_STEP
    | {"loss": _nullable(_NUMBER), "tokens": _AMOUNT, "seconds": _optional(_AMOUNT)}
    | dict.fromkeys(("lr", "grad_norm"), _optional(_nullable(_NUMBER)))
    | {"by": _optional(_nullable(_ASSIGNMENT))},
    "validation": {"step": _COUNT, "loss": _nullable(_FINITE)},
    "prompts": {"step": _COUNT, "texts": _TEXTS},
    "checkpoint": {"action": _STRING, "step": _COUNT, "path": _optional(_STRING)},
    "undo": {"step": _COUNT},
    "exit": {"life": _STRING},
    "quorum": {"members": _OBJECT},
    "plan": {"exchange": _BOOLEAN, "reason": _STRING},
    "retry": {"step": _COUNT, "cause": _STRING},
    "heal": _MEMBER_STEP | {"seconds": _AMOUNT},
    "excluded": {"round": _COUNT, "member": _STRING, "machine": _STRING, "reason": _STRING},
    "bucket": _MEMBER_STEP | {"path": _STRING, "why": _STRING},
    "wrong": {"machine": _STRING},
    "suspect": {"machine": _STRING, "steps": _nullable(_STEP_RANGE)},
    "spawn": {"group": _COUNT},
    "died": {"group": _COUNT, "pid": _INTEGER, "code": _INTEGER, "restart_in": _nullable(_NUMBER), "reason": _STRING},
    "lost": {"launch": _STRING},
    "chaos": {"action": _STRING, "target": _STRING},
    "lighthouse": {"action": _STRING},
    "join": {"groups": _GROUPS},
    "leave": {"groups": _GROUPS},
    "end": {"code": _INTEGER, "reason": _STRING},
}
_FIELDS = {kind: _COMMON | fields for kind, fields in _KINDS.items()}
_ROUND = {"round": _COUNT, "fragment": _COUNT, "seconds": _AMOUNT, "weights": _optional(_OBJECT)} | dict.fromkeys(
    ("sent_bytes", "steps_seconds"), _optional(_AMOUNT)
)
_CHECKPOINT_ACTIONS = {"save": {"path": _STRING}, "store": {"path": _STRING}, "fail": {"path": _STRING, "why": _STRING}}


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


def _check_fields(event: Mapping[str, Any], fields: Mapping[str, _Type]) -> None:
    for name, (expected, accepts, is_required) in fields.items():
        if name not in event:
            if is_required:
                raise ValueError(f"has no field {name!r}")
        elif not accepts(event[name]):
            raise ValueError(f"has {name} = {event[name]!r:.60}; expected {expected}")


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
