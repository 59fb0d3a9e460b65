"""Verifies a semi-synchronous resume, whose steps have other losses whenever the groups divide the work differently.

In its first step after a checkpoint, the group that wrote it computes a *probe*: one more microbatch, whose number
follows from the step, with the checkpoint's weights. Its gradient is discarded. A group that resumes computes the same
probe before it trains, and must find the same loss.
"""

import uuid
from collections.abc import Mapping
from typing import Any

from outlast.programs.api.resume.resume_verification import Record, ResumeVerifier, differs_by_rounding


class RoundVerifier(ResumeVerifier):
    """Records the loss of a probe after each checkpoint, and compares it after a resume.

    Attributes:
        has_step_setup: Whether user code may run between the start of a step and its microbatches.
    """

    has_step_setup = True
    _identified_at = (-1, -1)
    """The value of `_progress` for which the state's id holds."""

    @property
    def _progress(self) -> tuple[int, int]:
        """The numbers of rounds and of inner steps, each of which changes the state."""
        return self._engine.sync.round, self._tracker.num_commits

    @property
    def _is_identified(self) -> bool:
        """Whether the state is still that of the checkpoint which was written or loaded last."""
        return bool(self._state_id) and self._identified_at == self._progress

    def on_checkpoint(self) -> None:
        if not self._is_identified:
            # The id is random, because each group would save its own variables for the same round.
            self._state_id = f"{self._engine.step}:{uuid.uuid4().hex}"
            self._identified_at = self._progress
            self.expected = None
            self._has_checkpoint = True

    def metadata(self) -> dict[str, Any]:
        return super().metadata() if self._is_identified else {"state_id": ""}

    def load_metadata(self, metadata: Mapping[str, Any], is_checkpoint: bool) -> None:
        self._state_id = ""
        self.expected = None
        self._has_checkpoint = False
        if self._engine.sync.round:  # otherwise the checkpoint and its record may be those of a synchronous warm-up
            self._adopt(metadata, is_checkpoint)
            self._identified_at = self._progress

    @property
    def needs_record(self) -> bool:
        return self.is_enabled and self._has_checkpoint and self._is_identified

    @property
    def needs_probe(self) -> bool:
        """Whether the open step must begin with a probe."""
        return self.is_enabled and (self._has_checkpoint or bool(self.expected)) and self._is_identified

    @property
    def hashes_batch(self) -> bool:
        return self.needs_probe

    def on_probe(self, loss: float, batch: int | None, is_extra: bool, has_own_weights: bool) -> None:
        """Record or verify the loss of a probe. All ranks call this together.

        Args:
            loss: Its mean loss.
            batch: The hash of its batch, if that is known.
            is_extra: Whether its step is an extra step.
            has_own_weights: Whether that step has other weights than the checkpoint, as it does with fragments.

        Raises:
            UserError: The loss differs from the recorded one for no known reason.
        """
        conditions = {"is_extra": is_extra, "has_own_weights": has_own_weights, "ranks": self._engine.ranks.size}
        found = {**self._describe([loss], batch), **conditions}
        if self.expected:
            self._verify(self.expected, found)
        else:
            self._write(found)
        self._has_checkpoint = False

    def _on_mismatch(self, recorded: Record, found: Record, names: list[str], text: str) -> None:
        """Reject the resume, unless semi-synchronous training itself may have caused the difference."""
        engine = self._engine
        where = f"in step {self._engine.step + 1}"
        if engine.reproducibility.gpu_difference or recorded["ranks"] != found["ranks"]:
            engine.log(f"notice: {where}, {text}. Continuing, because the GPU or the number of ranks has changed")
        elif cause := find_harmless_cause(recorded, found, self.has_step_setup):
            engine.log(f"warning: {where}, {text}. Continuing, because {cause}. {self._advice()}")
        else:
            raise self._rejection(names, text)


def find_harmless_cause(recorded: Record, found: Record, has_step_setup: bool) -> str:
    """Return how two probes may have different losses although nothing was lost, or an empty string."""
    if differs_by_rounding(recorded, found):
        return "rounding may explain that"
    if recorded["batch"] != found["batch"]:
        return "a sampler or dataset that changes during training may explain that"
    if has_step_setup and recorded["has_own_weights"]:
        return "the code before a step's microbatches may have used the group's own weights, which aren't saved"
    if has_step_setup and recorded["is_extra"] != found["is_extra"]:
        return "the code before a step's microbatches may act differently in an extra step"
    return ""
