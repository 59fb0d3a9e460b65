"""Detects that a batch depends on the earlier ones of its step, so that groups can't share them."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from outlast.config.context import remedies
from outlast.core.gradients.gradient_hooks import unobserved_grad
from outlast.lightning.data.training_data import UnreadBatch
from outlast.lightning.hooks import has_hook
from outlast.lightning.step.batch_effects import find_dependency
from outlast.lightning.step.context import FitContext, Span
from outlast.programs.effects.batch_watch import BatchWatch
from outlast.programs.effects.training_watch import FLAGS
from outlast.programs.effects.weights import Weights
from outlast.utils.messages.log import logger


class DependencyDetector:
    """Watches what changes between the batches of one step, and tells the `BatchSharingPolicy`.

    All groups must find the same. So outside the module, only what a batch's own passes change counts: a hook may run
    only in the main process, and a batch may be loaded by only one group. `BatchReplayer` checks those other changes.

    Attributes:
        found: Why the batches can't be computed independently, or an empty string.
    """

    def __init__(self, context: FitContext, span: Span, start: BatchWatch, has_zero_grad_hook: bool) -> None:
        self._context = context
        self._span = span
        self._start = start
        self._is_watching = len(span.indices) > 1 and context.sharing.is_automatic and not span.leased
        self.found = ""
        if self._is_watching and context.sharing.writes_weights:
            self.found = "training_step writes to weights"
        elif self._is_watching and has_hook(context.trainer, "on_after_backward", "backward"):
            self.found = "on_after_backward or backward is overridden, and sees the accumulated gradient"
        self._watches_zero_grad = self._is_watching and has_zero_grad_hook
        watches_weights = self._watches_zero_grad or (self._is_watching and context.has_batch_hooks)
        self._weights = Weights(context.trainer.lightning_module) if watches_weights else None
        self._before_hooks: tuple[dict[str, Any], list[Any]] | None = None
        self._changed_weights = ""
        self._changed_by_batch = ""

    def watch_passes(self, closure: Any, batch: Any) -> None:
        """Note what the passes in Lightning's closure will change, for a batch that this process computes in order."""

        def watched(function: Callable[..., Any], *args: Any) -> Any:
            if isinstance(batch, UnreadBatch):
                batch.read()
            before = self._context.watcher.watch()
            result = function(*args)
            changes = before.collection_changes()
            if name := find_dependency(before.writes(changes)):
                self._changed_by_batch = self._changed_by_batch or name
                self._context.watcher.keep_watching(changes)
            return result

        if self._is_watching and not self.found:
            closure._step_fn = partial(watched, closure._step_fn)
            closure._backward_fn = closure._backward_fn and partial(watched, closure._backward_fn)

    def note_record(self, recorded: Mapping[str, Any]) -> None:
        """Note what a replayed batch has changed, given its microbatch's side values."""
        passes = (recorded[name] for name in ("forward", "backward") if name in recorded)
        self._changed_by_batch = next((each["changed"] for each in passes if each["changed"]), "")

    def watch_zero_grad(self, closure: Any) -> None:
        """Note the changes to weights that the hooks for zeroing the gradient will make in Lightning's closure."""
        zero_grad = closure._zero_grad_fn

        def watched() -> None:
            self._enter_hooks([])
            zero_grad()
            self._leave_hooks()

        if self._watches_zero_grad and zero_grad:
            closure._zero_grad_fn = watched

    def find_new(self, i: int, is_edited: bool) -> bool:
        """Return whether the step's first dependency shows before batch `i`, which a hook may have edited."""
        self._leave_hooks()
        if is_edited and self._span.leased:
            self._context.run.reject_difference(
                "on_train_batch_start changes the batch, but semi-synchronous groups train on batches that "
                "it doesn't see: change the batch in on_after_batch_transfer or training_step"
            )
        if not self._is_watching or self.found or not (i or is_edited):
            return False
        self.found = "on_train_batch_start changes the batch" if is_edited else self._find_change()
        return bool(self.found)

    def after_batch(self) -> None:
        """Note the weights and gradients as they are before the hooks between two batches."""
        self._enter_hooks(self._gradient_versions())

    def warn_of_changed_weights(self, step: int) -> None:
        """Warn if the earlier batches, which are about to run again, will see other weights than at first."""
        if self._changed_weights:
            logger.warning(
                f"warning: {self._changed_weights} changed between the batches of step {step}, so the "
                f"earlier ones run again with its new value: pass {remedies.option('sequential', True)} to avoid that"
            )

    def report(self) -> None:
        """Tell the policy and the user what the finished step has shown."""
        if self.found:
            self._context.sharing.note_dependent(bool(self._changed_weights))
            self._context.notify(f"{self.found}, so every group computes all batches of a step")
        elif self._is_watching:
            self._context.sharing.note_independent()

    def _find_change(self) -> str:
        changes = self._start.collection_changes()
        in_module = (write for write in self._start.writes(changes) if write.path[0] in (FLAGS, "module"))
        name = self._changed_weights or self._context.buffers.written or find_dependency(in_module)
        name = name or self._changed_by_batch
        if name:  # a group that gets no microbatch undoes none, and must still find this in every step
            self._context.watcher.keep_watching(changes)
        return name and f"{name} changes between the batches of a step"

    def _gradient_versions(self) -> list[Any]:
        tensors = self._weights.tensors.values() if self._weights else ()
        gradients = (unobserved_grad(t) for t in tensors if t.is_leaf)  # or the run couldn't split shares
        return [grad is not None and (id(grad), grad._version) for grad in gradients]

    def _enter_hooks(self, gradient_versions: list[Any]) -> None:
        if self._weights and not self.found:
            self._before_hooks = self._weights.signatures(), gradient_versions

    def _leave_hooks(self) -> None:
        if self._weights and self._before_hooks:
            (signatures, versions), self._before_hooks = self._before_hooks, None
            edited = ["the gradient"] if versions and versions != self._gradient_versions() else []
            self._changed_weights = next(iter(self._weights.changed(signatures) + edited), self._changed_weights)
