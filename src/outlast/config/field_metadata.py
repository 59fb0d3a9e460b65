"""Helpers for the dataclass fields of settings. Most mark a setting as affecting the trained weights."""

import types
import typing
from dataclasses import field
from typing import Any

TRAJECTORY: dict[str, Any] = {"trajectory": True}
"""Field metadata for a setting that affects the trained weights, so all groups and resumes must agree on it."""


def trajectory(default: Any) -> Any:
    """Return a dataclass field for a setting that affects the trained weights, and so must match on resume."""
    return field(default=default, metadata=TRAJECTORY)


def if_changed(default: Any) -> Any:
    """Return a dataclass field that must match on resume, but is recorded only if it differs from its default."""
    return field(default=default, metadata={**TRAJECTORY, "if_changed": True})


def semi_sync(default: Any) -> Any:
    """Return a dataclass field that must match on resume, but only in semi-synchronous runs."""
    return field(default=default, metadata={**TRAJECTORY, "semi_sync": True})


def sparseloco(default: Any) -> Any:
    """Return a dataclass field that must match on resume, but only in SparseLoCo runs."""
    return field(default=default, metadata={**TRAJECTORY, "semi_sync": True, "sparseloco": True})


def union_members(kind: Any) -> tuple[Any, ...]:
    """Return the members of a union type, or a 1-tuple of any other type."""
    return typing.get_args(kind) if typing.get_origin(kind) in (typing.Union, types.UnionType) else (kind,)
