"""How the integrations reject a trainer: with one line and an exit code, and without a traceback."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from outlast.errors import ConfigError, UserError, exit_for_error


@contextmanager
def exit_on_user_error() -> Iterator[None]:
    """Context manager and decorator that reports a `UserError`, and raises `SystemExit` in its place."""
    try:
        yield
    except UserError as e:
        raise exit_for_error(e) from None


def reject_unsupported(trainer: Any, unsupported: Mapping[str, bool]) -> None:
    """Raise a `ConfigError` for the first unsupported setting of a trainer, given message -> whether it applies."""
    for message, applies in unsupported.items():
        if applies:
            raise ConfigError(f"survive({type(trainer).__name__}): {message}")
