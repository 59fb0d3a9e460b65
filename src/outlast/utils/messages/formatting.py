"""Formatting of durations, counts and JSON values for reports."""

import math
import time
from collections.abc import Sequence
from typing import Any


def format_duration(seconds: float) -> str:
    """Format seconds as `M:SS`, or as `H:MM:SS` from one hour."""
    minutes, s = divmod(round(seconds), 60)
    hours, m = divmod(minutes, 60)
    return f"{hours}:{m:02d}:{s:02d}" if hours else f"{m}:{s:02d}"


def format_age(seconds: float) -> str:
    """Format seconds roughly, in one unit: `12 s`, `5 min`, `3 h` or `4 days`."""
    for unit, unit_s in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds // unit_s:.0f} {unit}"
    return f"{seconds:.0f} s"


def format_bytes(num_bytes: int) -> str:
    """Format a size with a decimal prefix, such as `1.5 GB`."""
    for unit, unit_bytes in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if num_bytes >= unit_bytes:
            return f"{num_bytes / unit_bytes:.1f} {unit}"
    return f"{num_bytes} B"


def format_loss(loss: float) -> str:
    """Format a loss with four decimals, or with an exponent where those would hide it: `0.1138`, `3.97e-06`, `NaN`."""
    if math.isnan(loss):
        return "NaN"
    return f"{loss:.4f}" if not loss or 1e-3 <= abs(loss) < 1e6 else f"{loss:.2e}"


def format_time(unix_time: float) -> str:
    """Format a Unix time in UTC, which reads the same on all hosts."""
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_time))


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
