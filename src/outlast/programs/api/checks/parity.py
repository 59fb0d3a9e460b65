"""Rejects a program that outlast would train differently than the program trains by itself."""

from collections.abc import Collection

from outlast.config.context import remedies
from outlast.errors import UserError

PARITY = "parity"
"""The entry of `checkpoint.allow_change` with which such a program trains anyway, after a warning."""


def require_parity(difference: str, allow_change: Collection[str]) -> None:
    """Reject a difference from the program's own result, unless the user has allowed that.

    Args:
        difference: States the difference and its remedy.
        allow_change: The value of `checkpoint.allow_change`.

    Raises:
        UserError: It isn't allowed.
    """
    if PARITY not in allow_change:
        raise UserError(f"{difference}; to train with this difference, pass {remedies.allow_change([PARITY])}")
