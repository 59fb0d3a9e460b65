"""How the integrations reject a trainer's settings, or the installed version of its framework."""

from collections.abc import Iterable, Mapping
from typing import Any, NoReturn

from outlast.config.context.launch_context import launch_context
from outlast.errors import ConfigError
from outlast.utils.tested_versions import NEWEST_TESTED, warn_if_untested


def reject_undividable(message: str) -> NoReturn:
    """Raise a `ConfigError` for a trainer whose steps groups can't share, unless the launch can resume it unchanged."""
    launch_context.on_undividable()
    raise ConfigError(message)


def reject_unsupported(trainer: Any, unsupported: Mapping[str, bool]) -> None:
    """Call `reject_undividable` for the first unsupported setting of a trainer, given message -> whether it applies."""
    for message, applies in unsupported.items():
        if applies:
            reject_undividable(f"survive({type(trainer).__name__}): {message}")


def check_version(library: str, version: str, missing: Iterable[str]) -> None:
    """Raise a `ConfigError` if a framework lacks private names that its integration uses. Warn if it is untested."""
    for name in missing:
        raise ConfigError(
            f"{library} {version} has no {name}: expected a version that outlast was tested with; run "
            f"`pip install '{library}=={NEWEST_TESTED[library]}.*'`"
        )
    warn_if_untested(library, version)
