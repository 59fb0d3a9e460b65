"""The part of the protocol's state that is stored with the weights, in checkpoints and in what peers fetch."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from outlast.core.events.leader_losses import LOST_WITH_LEADER
from outlast.core.events.suspect_steps import StepRange, UncheckedWork, stored_unchecked

ROOT_LINEAGE = "0" * 16  # lineage of the initial weights


@dataclass(frozen=True)
class History:
    """The recent commits behind a training state, and the machines that computed it. See `StepStateMachine`."""

    window: Mapping[int, str] = field(default_factory=lambda: {0: ROOT_LINEAGE})
    verified_steps: Mapping[str, int] = field(default_factory=dict)
    rollbacks: Mapping[str, int] = field(default_factory=dict)
    unchecked: UncheckedWork = field(default_factory=dict)
    step_us: int = 0
    trusted: int | None = None
    retained_ranges: Sequence[StepRange] = ()
    losses: Sequence[str] = ()

    def metadata(self) -> dict[str, Any]:
        """Return the history as JSON."""
        return {
            "window": {str(step): lineage for step, lineage in self.window.items()},
            "sound": dict(self.verified_steps),
            "barred": dict(self.rollbacks),
            "unchecked": {host: [*steps] for host, steps in self.unchecked.items()},
            "step_us": self.step_us,
            "trusted": self.trusted,
            "retained": [[*steps] for steps in self.retained_ranges],
            **({LOST_WITH_LEADER: [*self.losses]} if self.losses else {}),
        }

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any], step: int) -> "History":
        """Return the history of the state after `step`. That of a run without peers has none, so it begins there."""
        return cls(
            {int(s): lineage for s, lineage in metadata.get("window", {}).items()} or {step: ROOT_LINEAGE},
            {str(host): int(s) for host, s in metadata.get("sound", {}).items()},
            {str(key): int(s) for key, s in metadata.get("barred", {}).items()},
            stored_unchecked(metadata, step),
            int(metadata.get("step_us", 0)),
            losses=[*map(str, metadata.get(LOST_WITH_LEADER, ()))],
        )
