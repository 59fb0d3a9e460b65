"""The result of a replay."""

from dataclasses import dataclass, field
from typing import Any, Literal

from outlast.tools.replay.comparison import Difference


@dataclass(frozen=True)
class Contributor:
    """A group that computed microbatches of a step.

    Attributes:
        group: Its name, such as `g1`.
        incarnation: The id of its process.
        host: Its host, or "" if that wasn't recorded in this run directory.
        microbatches: The indices of its microbatches.
        is_quarantined: Whether the run has found it faulty.
    """

    group: str
    incarnation: str
    host: str
    microbatches: tuple[int, ...]
    is_quarantined: bool


@dataclass
class Outcome:
    """What a replay has found so far.

    Attributes:
        checkpoint: The step from which it started. 0: the initial weights.
        last_step: The last step that it has computed.
        matched_steps: How many steps equal the record, before any difference.
        matched_digests: The same for the digests of the state.
        verified_step: The last step whose resulting state is known to be right, given the checkpoint's.
        unrecorded_steps: How many steps have no event in the run directory.
        has_gradient_hashes: Whether every step had a hash of its gradient, which only replica groups record.
        has_exact_losses: Whether all losses were compared bitwise. Earlier releases rounded them differently.
        difference: The first difference from the record.
        computed_by: The groups that computed its step.
        causes: What could explain the difference, other than a wrong result in the run.
        notes: What else the user should know about it.
        step: The inspected step's recorded and replayed values, and what was found in it.
    """

    checkpoint: int
    last_step: int = 0
    matched_steps: int = 0
    matched_digests: int = 0
    verified_step: int = 0
    unrecorded_steps: int = 0
    has_gradient_hashes: bool = True
    has_exact_losses: bool = True
    difference: Difference | None = None
    computed_by: list[Contributor] = field(default_factory=list)
    causes: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    step: dict[str, Any] | None = None

    @property
    def verdict(self) -> Literal["match", "mismatch", "inconclusive"]:
        """Whether the record is confirmed or wrong, or differs for what may be a harmless reason."""
        return "match" if not self.difference else "inconclusive" if self.causes else "mismatch"
