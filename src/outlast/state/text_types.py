"""The immutable types of Python's standard library that are stored as their `str`."""

from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from fractions import Fraction
from typing import Any
from uuid import UUID

_PARSERS: dict[type, Callable[[str], Any]] = {
    date: date.fromisoformat,
    datetime: datetime.fromisoformat,
    time: time.fromisoformat,
    Decimal: Decimal,
    Fraction: Fraction,
    UUID: UUID,
}
TEXT_TYPES = tuple(_PARSERS)
TEXT_PARSERS = {kind.__name__: parse for kind, parse in _PARSERS.items()}
"""The name of each type, which is part of stored formats -> the function that rebuilds a value from its `str`."""
