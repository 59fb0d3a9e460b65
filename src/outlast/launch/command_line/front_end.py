"""What the launcher needs to know about the kind of program that it starts."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from outlast.config import Settings
from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import Candidate, Decision
from outlast.config.sources.setting_types import Types
from outlast.core.store.shared_settings import SharedSettings


class LauncherFrontEnd(ABC):
    """Parses and checks the settings of one kind of program: a user's script, or a trainer class.

    Attributes:
        name: `SCRIPT`, or `job.trainer`. All sites of a run must have the same.
        settings_class: `Settings`, or a subclass with the program's own.
        shared_defaults: The settings that a bucket may hold for other sites, each with the value that it omits.
        has_mesh: Whether a group is known to compute each microbatch together, and so to count as one rank of DDP.
        default_groups: The number of groups if nothing else determines it.
    """

    name: str
    settings_class: type[Settings]
    shared_defaults: Mapping[str, Any]
    has_mesh: bool = False
    default_groups: int = 3

    @abstractmethod
    def candidates(self, sources: Sources, options: Types) -> list[Candidate]:
        """Return the candidates for the program's settings and for these options of the launcher."""

    @abstractmethod
    def build(self, decision: Decision, cls: type[Any]) -> Any:
        """Return the decided values as a `cls`, which adds the launcher's options to `settings_class`."""

    @abstractmethod
    def check(self, config: Any, ranks: int) -> None:
        """Raise `ConfigError` if the program can't run with these settings and this many ranks per group."""

    def microbatches(self, config: Any, ranks: int) -> int | None:
        """Return the number of microbatches per step, or None if only the running program knows it."""
        return None

    def check_shared(self, bucket: str, shared: SharedSettings, given: Decision) -> None:  # noqa: B027
        """Raise `ConfigError` if this host can't use the settings that another site has left in a bucket."""
