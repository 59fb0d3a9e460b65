"""Where the groups of a launch run, and how its hosts find each other. Imports no torch."""

from dataclasses import asdict, dataclass
from typing import Any


@dataclass(frozen=True)
class Local:
    """One launcher runs all groups on its own host.

    Attributes:
        has_own_lighthouse: Whether it also runs the lighthouse, rather than using `fault_tolerance.lighthouse`.
    """

    has_own_lighthouse: bool = True


@dataclass(frozen=True)
class SharedDirectory:
    """Launchers on several hosts find each other in a run directory that they share."""


@dataclass(frozen=True)
class SharedStore:
    """Launchers on several hosts find each other in the checkpoint store, and each has its own run directory.

    Attributes:
        holder: Identifies this launcher in the claims with which one host gets to finish the run. It is empty if groups
            span hosts, which make no claims.
        known_end: Identifies the end marker that the store had when this launcher started, or is empty.
    """

    holder: str = ""
    known_end: str = ""


@dataclass(frozen=True)
class StandaloneLighthouse:
    """Launchers on several hosts register with an `outlast lighthouse`, and each has its own run directory.

    Attributes:
        url: The lighthouse's URL.
    """

    url: str


@dataclass(frozen=True)
class RayCluster:
    """One launcher runs each group in a Ray actor.

    Attributes:
        shares_run_dir: Whether the nodes share the run directory. Otherwise they share only the checkpoint store.
    """

    shares_run_dir: bool


Placement = Local | SharedDirectory | SharedStore | StandaloneLighthouse | RayCluster
_KINDS = {kind.__name__: kind for kind in (Local, SharedDirectory, SharedStore, StandaloneLighthouse, RayCluster)}


def placement_to_dict(placement: Placement) -> dict[str, Any]:
    """Return a placement as JSON."""
    return {"kind": type(placement).__name__, "fields": asdict(placement)}


def placement_from_dict(values: dict[str, Any]) -> Placement:
    """Build a placement from the result of `placement_to_dict`."""
    return _KINDS[values["kind"]](**values["fields"])
