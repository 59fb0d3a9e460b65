"""The type of a trainer in the modules below `outlast.trainer`, which can't import it."""

from typing import Any

AnyTrainer = Any
"""A `Trainer`. A subclass may replace any of its members, so its helpers use it duck-typed."""
