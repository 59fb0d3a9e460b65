"""Verifies a semi-synchronous resume, whose steps have other losses whenever the groups divide the work differently.

In its first step after a checkpoint, the group that wrote it computes a *probe*: one more microbatch, whose number
follows from the step, with the checkpoint's weights. Its gradient is discarded. A group that resumes computes the same
probe before it trains, and must find the same loss.
"""

import uuid
from collections.abc import Mapping, Sequence
from typing import Any

from outlast.core.events import kinds
from outlast.programs.api.resume.resume_verification import BatchHash, ResumeVerifier
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.loops.step_record import Quantity, compare
from outlast.programs.loops.verification import RecordedStep


class RoundVerifier(ResumeVerifier):
    """Records the loss of a probe after each checkpoint, and compares it after a resume.

    Attributes:
        has_step_setup: Whether user code may run between the start of a step and its microbatches.
    """

    num_records = 1
    has_step_setup = True
    _identified_at = (-1, -1)
    """The value of `_progress` for which the state's id holds."""
    _probe_conditions: Mapping[str, Any] = {}

    @property
    def is_enabled(self) -> bool:
        return self.is_requested and not self._engine.reproducibility.nondeterminism

    @property
    def _progress(self) -> tuple[int, int]:
        """The numbers of rounds and of inner steps, each of which changes the state."""
        return self._engine.sync.round, self._tracker.num_commits

    @property
    def _is_identified(self) -> bool:
        """Whether the state is still that of the checkpoint which was written or loaded last."""
        return bool(self._state_id) and self._identified_at == self._progress

    def on_save(self) -> None:
        if not self._is_identified:
            # The id is random, because each group would save its own variables for the same round.
            self.load_metadata({}, is_checkpoint=False)
            self._state_id = f"{self._engine.step}:{uuid.uuid4().hex}"
            super().on_save()

    def metadata(self) -> dict[str, Any]:
        return super().metadata() if self._is_identified else {"state_id": ""}

    def load_metadata(self, metadata: Mapping[str, Any], is_checkpoint: bool) -> None:
        # Before the first round, the checkpoint and its record may be those of a synchronous warm-up.
        super().load_metadata(metadata if self._engine.sync.round else {}, is_checkpoint)
        self._identified_at = self._progress
        self._engine.microbatch_events.hold(False)

    @property
    def lacks_record(self) -> bool:
        return super().lacks_record and self._is_identified

    @property
    def needs_probe(self) -> bool:
        """Whether the open step must begin with a probe."""
        return self.is_enabled and self.needs_record and self._is_identified

    @property
    def hashes_batch(self) -> bool:
        return self.needs_probe

    def hash_batch(self, batch: Any) -> BatchHash:
        return [[str(hash_batch(batch))], False]  # even the smallest change of a batch excuses its loss here

    def on_gradient(self, losses: Sequence[float], batch: BatchHash | None) -> None:
        """Do nothing, because the steps of a synchronous warm-up aren't verified."""

    def on_probe(self, loss: float, batch: BatchHash | None, is_extra: bool, has_own_weights: bool) -> None:
        """Record or verify the loss of a probe. All ranks call this together.

        Args:
            loss: Its mean loss.
            batch: The hash of its batch, if that is known.
            is_extra: Whether its step is an extra step.
            has_own_weights: Whether that step has other weights than the checkpoint, as it does with fragments.

        Raises:
            UserError: The loss differs from the recorded one for no known reason.
        """
        ranks = self._engine.ranks
        self._probe_conditions = {"is_extra": is_extra, "has_own_weights": has_own_weights, "ranks": ranks.size}
        self._observe(self._describe([loss], batch))

    def _conditions(self) -> dict[str, Any]:
        return {**super()._conditions(), **self._probe_conditions}

    def _explained(self, recorded: RecordedStep, found: RecordedStep) -> set[Quantity]:
        """Also excuse what semi-synchronous training itself may have caused."""
        engine = self._engine
        explained = super()._explained(recorded, found)
        differences = compare(recorded.ranks, found.ranks)
        large = [each for quantity, each in differences.items() if not (each.is_rounding or quantity in explained)]
        has_other_ranks = recorded.conditions["ranks"] != found.conditions["ranks"]
        if not large or has_other_ranks or engine.reproducibility.gpu_difference:
            return {*Quantity}
        cause = find_harmless_cause(recorded, found, self.has_step_setup)
        if not cause:
            return explained
        engine.log(
            f"warning: in step {engine.step + 1}, {large[-1].text}. Continuing, because {cause}. {self._advice()}"
        )
        return {*Quantity}

    def _start_again(self, message: str, **notes: bool) -> None:
        """Do nothing, because `probe.py` has found out whether the probe differs from itself."""

    def _report_difference(self, text: str) -> None:
        self._engine.log(
            f"notice: in step {self._engine.step + 1} after a resume, {text or 'the loss differs within rounding'}"
        )

    def _report(self, result: kinds.ResumeResult, reason: str) -> None:
        """Emit no event, because a fault changes the bits of a semi-synchronous run even if nothing is lost."""


def find_harmless_cause(recorded: RecordedStep, found: RecordedStep, has_step_setup: bool) -> str:
    """Return how two probes may have different losses although nothing was lost, or an empty string."""
    if Quantity.DATA in compare(recorded.ranks, found.ranks):
        return "a sampler or dataset that changes during training may explain that"
    if has_step_setup and recorded.conditions["has_own_weights"]:
        return "the code before a step's microbatches may have used the group's own weights, which aren't saved"
    if has_step_setup and recorded.conditions["is_extra"] != found.conditions["is_extra"]:
        return "the code before a step's microbatches may act differently in an extra step"
    return ""
