"""Formatting of durations, counts and JSON values for reports."""

import math
from collections.abc import Sequence
from typing import Any


def format_duration(seconds: float) -> str:
    """Format seconds as `M:SS`, or as `H:MM:SS` from one hour."""
    minutes, s = divmod(round(seconds), 60)
    hours, m = divmod(minutes, 60)
    return f"{hours}:{m:02d}:{s:02d}" if hours else f"{m}:{s:02d}"


def pluralize(number: int, noun: str, suffix: str = "s") -> str:
    """Return a count with its noun: "1 step", "2,000 steps"."""
    return f"{number:,} {noun}{'' if number == 1 else suffix}"


def to_jsonable(value: Any) -> Any:
    """Return `value` with tuples as lists, and with None in place of NaN and infinity, which JSON lacks."""
    if isinstance(value, dict):
        return {key: to_jsonable(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_jsonable(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def join_some(names: Sequence[str], limit: int = 5) -> str:
    """Return the first of some names, and the number of the others."""
    others = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + others
