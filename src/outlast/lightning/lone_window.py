"""The optimizer steps of a group without peers. Uses private names of Lightning.

Groups record a batch's effects, undo them and replay them so that their peers get those effects too. A group that is
alone can run the batch in Lightning's loop instead. The number of groups must not change a bit, so it does that only
while both ways are seen to leave the same state. To see that, it still replays a few steps.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from torch import Tensor

from outlast.api.step import Step
from outlast.data.batch_contents import hash_batch
from outlast.lightning.accumulation_window import LocalWindow, Span, Window, WindowContext
from outlast.lightning.attributes import changes_since
from outlast.lightning.batch_effects import Recording, find_metrics
from outlast.lightning.data import UnreadBatch, batch_signature
from outlast.lightning.hooks import has_hook
from outlast.lightning.multiplied_batches import device_multiplier
from outlast.lightning.replicated_window import ReplicatedWindow
from outlast.lightning.weight_changes import ParameterGuard, StagedWeights
from outlast.utils.patching import replaced


class LoneSteps:
    """Chooses the window for the steps that a group has to itself."""

    def __init__(self, context: WindowContext) -> None:
        self._context, self._num_steps = context, 0
        # With a replay, these hooks run after the backward pass that yields the gradient, and not before it.
        has_zero_grad_hook = has_hook(context.trainer, "on_before_zero_grad", "optimizer_zero_grad")
        self._must_replay = has_zero_grad_hook or device_multiplier(context.trainer) > 1

    def claim(self, step: Step, span: Span) -> Window | None:
        """Return the window for a step, or None if it needs a `ReplicatedWindow`."""
        context = self._context
        is_sequential = len(span.indices) > 1 and context.sharing.is_sequential  # it replays only one batch anyway
        if self._must_replay or is_sequential or not span.indices or not context.run.claim_step():
            return None
        self._num_steps += 1
        if self._is_comparison_due(span):
            return ComparingWindow(context, step, span, self._replay_from_now_on)
        context.shared_steps += len(span.indices) > 1
        return LoneWindow(context, step, span)

    def _is_comparison_due(self, span: Span) -> bool:
        """Return whether to replay a step: at an epoch's start, and whenever the number of steps has doubled."""
        checks_independence = len(span.indices) > 1 and (self._context.shared_steps + 1).bit_count() == 1
        return span.indices.start == 0 or self._num_steps.bit_count() == 1 or checks_independence

    def _replay_from_now_on(self) -> None:
        self._must_replay = True


class LoneWindow(LocalWindow):
    """Computes the batches of a claimed step in Lightning's loop."""

    def __init__(self, context: WindowContext, step: Step, span: Span) -> None:
        super().__init__(context, step, span)
        self._parameter_guard = ParameterGuard(self._trainer.lightning_module)

    @property
    def _may_undo_batches(self) -> bool:
        """Whether a stop may come between two microbatches, or a new fixed-point range may repeat one."""
        return self._context.run.microbatches > 1 or self._context.run.is_exact

    def close(self) -> None:
        """Compute the batches that Lightning's loop has left, as groups do, so that the run records the same loss."""
        self._computed = self._shared
        super().close()

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        if i == 0:
            self._take_gradients()
            self._declare_batches()
        if i > 0 or isinstance(self._first_batch, UnreadBatch):
            return super()._compute_shared(i, closure, run)
        # Groups compute a copy of this batch, whose memory layout may round differently.
        kwargs = self._step_arguments(i, self._prepared(i))
        with replaced(closure, "_step_fn", partial(self._optimization._training_step, kwargs)):
            return super()._compute_shared(i, closure, run)

    def _exchange(self) -> None:
        if not self._step.settled:
            self._parameter_guard.check()
        super()._exchange()


class ComparingWindow(ReplicatedWindow):
    """Replays the batches of a step, and finds out whether computing them in Lightning's loop would be the same.

    Args:
        on_difference: Called if it might not be.
    """

    def __init__(self, context: WindowContext, step: Step, span: Span, on_difference: Callable[[], None]) -> None:
        super().__init__(context, step, span, StagedWeights())
        self._on_difference = on_difference
        self._computed_changes: dict[str, int] = {}
        """What computing the first batch has done to the attributes and the metrics."""
        # A metric's update is replayed without autocast. It may be too rare for a comparison to see it.
        if self._trainer.precision != "32-true" and find_metrics(self._start):
            on_difference()

    def _forward_backward(self, i: int, batch: Any, backward: bool) -> tuple[Tensor | None, dict[str, Recording]]:
        signature = batch_signature(batch)
        loss, recordings = super()._forward_backward(i, batch, backward)
        is_edited = signature != batch_signature(batch)  # `self.log` may then infer another batch size
        if is_edited or any(recording.obstacle or recording.reads for recording in recordings.values()):
            self._on_difference()
        elif i == 0:
            self._computed_changes = self._hash_changes()
        return loss, recordings

    def _replay(self, i: int, recorded: Mapping[str, Any], closure: Any, run: Callable[[], Any]) -> Any:
        result = super()._replay(i, recorded, closure, run)
        if i == 0 and self._hash_changes() != self._computed_changes:
            self._on_difference()
        return result

    def _hash_changes(self) -> dict[str, int]:
        """Return a hash of each value that has changed in this step, by name."""
        return {change.name: hash_batch(change.value) for change in changes_since(self._start) if not change.is_equal}
