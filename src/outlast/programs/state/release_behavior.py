"""The behavior that a release has changed, and that a stored run keeps from the release that began it.

What an integration must know before it opens the run is in the fingerprint instead, which peers compare too: the
sampling (`frameworks/ddp_sampling.py`), and Lightning's loop (`lightning/ranks/rank_setup.py`).
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any


@dataclass(frozen=True)
class ReleaseBehavior:
    """Each field is true for a new run. Its name is a key in the run's metadata, which earlier releases didn't write.

    Attributes:
        omits_cleared_losses: See `BackwardWatcher.collecting`. False up to 0.3.0.
        omits_frozen_entries: With mixed hardware, digests omit the extra entries of frozen layers, such as
            quantization scales. False up to 0.4.0.
        keeps_accumulation_steps: `--data-parallel` doesn't multiply the `gradient_accumulation_steps` that a
            transformers script sees. False up to 0.4.0.
        seeds_evaluation_batches: Each batch of a framework's evaluation has its own seed, so that the groups can
            divide them. False up to 0.4.0.
    """

    omits_cleared_losses: bool = True
    omits_frozen_entries: bool = True
    keeps_accumulation_steps: bool = True
    seeds_evaluation_batches: bool = True

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any]) -> "ReleaseBehavior":
        """Return the behavior of the run that a checkpoint or a peer's state belongs to."""
        return cls(**{field.name: metadata.get(field.name, False) for field in fields(cls)})

    def metadata(self) -> dict[str, bool]:
        """Return the entries of the run's metadata."""
        return dict(vars(self))
