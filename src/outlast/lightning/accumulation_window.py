"""The batches of one optimizer step, as the microbatches of a step of `outlast.run`. Uses private names of Lightning.

Every group runs Lightning's loop for every batch, so hooks run in Lightning's order. Only the closure of a batch
(`training_step`, zeroing the gradient, backward) is replaced:

- `LocalWindow`, in a single process, runs it and hands the gradient to the run.
- `ReplicatedWindow` computes this group's share of the batches when the loop reaches the first one, records their
  effects and undoes them. After the exchange, each closure replays its batch's effects.

In a sequential step only the first batch is a microbatch. Every group computes the others as Lightning does.
Only then may `training_step` write to weights: the microbatch's writes are undone, and repeated in the update.

In the loop of `multiplied_batches`, each loss is scaled as on one of DDP's ranks, and the ranks' shares are averaged.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import torch
from torch import Tensor

from outlast.api.integrations.interface import IntegrationRun
from outlast.api.step import Microbatch, Step
from outlast.config import remedies
from outlast.config.launch_context import launch_context
from outlast.data.batch_contents import copy_batch
from outlast.gradients.gradient_hooks import unobserved_grad
from outlast.lightning.attributes import UserAttributes, as_events, changes_since, describe
from outlast.lightning.batch_buffers import BatchBuffers
from outlast.lightning.batch_effects import BatchEffects, Recording
from outlast.lightning.batch_reader import BatchReader
from outlast.lightning.batch_sharing import TRIAL_STEPS, BatchSharingPolicy
from outlast.lightning.batch_snapshot import BatchSnapshot
from outlast.lightning.data import TrainingData, UnreadBatch
from outlast.lightning.hooks import BATCH_HOOKS, Phase, has_hook, reseed
from outlast.lightning.multiplied_batches import device_multiplier
from outlast.lightning.rank_strategy import has_rank_loop
from outlast.lightning.shared_clock import SharedClock
from outlast.lightning.weight_changes import Weights, recording_writes, sampled_contents, writable_parameters
from outlast.state.value_encoding import UnsupportedValue, encode
from outlast.utils.log import logger
from outlast.utils.patching import replaced

Gradients = list[tuple[Tensor, Tensor]]
WRITTEN_WEIGHTS = "a weight that training_step writes"
WATCHED_STEPS = 16
"""A run looks for writes to a teacher in its first steps. One that starts as a copy changes only after an update."""


class StateReplaced(Exception):
    """Raised to leave Lightning's loop when a peer's or checkpoint's state was loaded, or the run has ended."""


@dataclass
class WindowContext:
    """The objects shared by all gradient accumulation windows (optimizer steps) of one `Trainer.fit` call.

    Attributes:
        run: The open run.
        trainer: Lightning's trainer.
        data: The training data.
        reader: Reads its batches.
        attributes: The tracked attributes.
        effects: Records and replays a batch's effects.
        buffers: Records and applies a batch's writes to buffers.
        sharing: Decides whether a step is sequential.
        clock: The training time on which the groups agree.
        notify: Logs a performance notice, once per text.
        has_batch_hooks: Whether code other than `training_step` reads the batches or their outputs.
        shared_steps: The number of this process's steps whose batches were shared with other groups.
    """

    run: IntegrationRun
    trainer: Any
    data: TrainingData
    reader: BatchReader
    attributes: UserAttributes
    effects: BatchEffects
    buffers: BatchBuffers
    sharing: BatchSharingPolicy
    clock: SharedClock
    notify: Callable[[str], None]
    has_batch_hooks: bool = field(init=False)
    shared_steps: int = 0

    def __post_init__(self) -> None:
        self.has_batch_hooks = has_hook(self.trainer, *BATCH_HOOKS)

    def attach(self, values: dict[str, Any], index: int) -> None:
        """Add this group's clock reading, and its record of reading the batch at `index`, to side values."""
        self.clock.attach(values)
        self.reader.attach(values, index)


@dataclass(frozen=True)
class Span:
    """Identifies and loads the batches whose gradients are accumulated for one optimizer step.

    Attributes:
        indices: Their indices in the epoch.
        first_number: The first batch's number among all microbatches of the run. It determines the seeds.
        load: Returns the batch with an index.
        leased: In semi-synchronous training, returns the batch of a microbatch by its number, if it has one. A step
            then has only this group's share of microbatches, from anywhere in the data.
        is_local: Whether the run's step has had its all-reduce already, so that every process computes all batches.
    """

    indices: range
    first_number: int
    load: Callable[[int], Any]
    leased: Callable[[int], Any] | None = None
    is_local: bool = False


class Window:
    """Base class that computes the batches of one optimizer step (a gradient accumulation window).

    Batches are counted from 0 within the window.

    Args:
        context: The objects shared across the `fit`.
        step: The run's current step.
        span: The window's batches. It is empty if the loop ends before it reaches a batch of the step.
    """

    def __init__(self, context: WindowContext, step: Step, span: Span) -> None:
        self._context, self._step, self.span = context, step, span
        self._microbatches, self._trainer = iter(() if span.is_local else step), context.trainer
        trainer = context.trainer
        self._optimization = trainer.fit_loop.epoch_loop.automatic_optimization
        self._first_batch: Any = None
        self._start = context.attributes.snapshot(is_new_step=True)
        self._dependency, self._is_closed = "", False
        size, sharing = len(span.indices), context.sharing
        self._is_watching = size > 1 and sharing.is_automatic and not span.leased
        if self._is_watching and has_hook(trainer, "on_after_backward", "backward"):
            self._dependency = "on_after_backward or backward is overridden, and sees the accumulated gradient"
        if self._is_watching and sharing.writes_weights:
            self._dependency = "training_step writes to weights"
        self._shared = min(1, size) if (sharing.is_sequential and not span.leased) or self._dependency else size
        """How many of the step's batches are divided among the groups. Every group computes the rest."""
        if span.is_local:
            self._shared = 0
        context.buffers.begin_step(has_several_records=self._shared > 1 and not span.leased)
        self._available = self._shared
        """How many of the batches that are divided among the groups can still be computed."""
        self._has_zero_grad_hook = has_hook(trainer, "on_before_zero_grad", "optimizer_zero_grad")
        watches_weights = self._is_watching and (context.has_batch_hooks or self._has_zero_grad_hook)
        self._watched = Weights(trainer.lightning_module) if watches_weights else None
        self._before_hooks: tuple[dict[str, Any], list[Any]] | None = None
        self._changed_weights = ""
        self._residual: Gradients = []
        """What a custom `optimizer_zero_grad` has left of the previous step's gradient."""
        self._is_skipped = False
        self.num_shares = device_multiplier(trainer) if launch_context.ddp_ranks else 1
        """Each loss is multiplied by this, and the sum of the gradients divided. It is 1 once that has happened."""
        self._share_sums = dict[Tensor, Tensor]()

    def needs_batch(self, index: int) -> bool:
        """Return whether Lightning's loop must load the batch at `index`; if not, it is loaded only on demand."""
        return True

    def has_batch(self, index: int) -> bool:
        """Return False if the group that has read the batch at `index` has got None, which Lightning's loop skips."""
        return True

    @property
    def _has_partial_gradient(self) -> bool:
        """Whether `p.grad` has yet to be averaged with other ranks' gradients, until the step's last batch."""
        return self.num_shares > 1

    def compute(self, closure: Any, run: Callable[[], Any], index: int, batch: Any, is_edited: bool) -> Any:
        """Process one batch in place of Lightning's closure (forward and backward), and return the closure's result.

        Args:
            closure: Lightning's closure.
            run: Calls the closure.
            index: The batch's index in the epoch.
            batch: The argument of `training_step`.
            is_edited: Whether `on_train_batch_start` has changed the batch in place.
        """
        i = index - self.span.indices.start
        if i == 0:
            self._first_batch = batch if isinstance(batch, UnreadBatch) else copy_batch(batch)
            if self._watched and self._has_zero_grad_hook and closure._zero_grad_fn:
                closure._zero_grad_fn = self._watching(closure._zero_grad_fn)
            if closure._zero_grad_fn and has_hook(self._trainer, "optimizer_zero_grad"):
                self._separate_residual(closure)
        self._after_hooks()
        if is_edited and self.span.leased:
            self._context.run.notify(
                "warning: on_train_batch_start changes the batch, but semi-synchronous groups train on batches that "
                "it doesn't see: change the batch in on_after_batch_transfer or training_step"
            )
        if self._is_watching and not self._dependency and (i or is_edited):
            self._dependency = self._find_dependency(is_edited)
            if self._dependency and i < self._shared > 1:
                self._fall_back(i)
                self._context.buffers.begin_step(has_several_records=False)
        if i < self._shared:
            result = self._compute_shared(i, closure, run)
        else:
            with self._noting_writes():
                result = self._compute_in_order(i, run)
        if index == self.span.indices[-1] or (i >= self._shared - 1 and not self._has_partial_gradient):
            add_gradients(self._residual)
            self._residual = []
        if index == self.span.indices[-1]:
            self._finish()
        else:
            self._enter_hooks(self._gradient_versions())
        reseed(self._trainer, self.span.first_number + i, Phase.AFTER_BATCH)
        return result

    def close(self) -> None:
        """Finish the step's all-reduce and discard its gradient, if Lightning's loop left before the last batch."""
        if not self._is_closed:
            self._is_closed = True
            self._exchange()
            self._context.reader.receive(() if self.span.is_local else self._step.values)
            self._take_gradients()
            self.num_shares = 1

    @contextmanager
    def zeros_if_skipped(self) -> Iterator[None]:
        """Context manager that gives hooks and clipping zero gradients when the step's update is being skipped."""
        is_skipped, self._is_skipped = self._is_skipped, False
        if is_skipped:
            assign_gradients([(p, torch.zeros_like(p)) for p in self._parameters() if p.requires_grad])
        yield
        if is_skipped:
            self._take_gradients()

    def _separate_residual(self, closure: Any) -> None:
        """Make a custom `optimizer_zero_grad` act on the previous step's gradient, and set aside what it leaves."""
        previous, zero_grad = self._take_gradients(), closure._zero_grad_fn

        def zero_previous() -> None:
            closure._zero_grad_fn = zero_grad
            assign_gradients(previous)
            zero_grad()
            self._residual = self._take_gradients()

        closure._zero_grad_fn = zero_previous

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        raise NotImplementedError

    def _compute_in_order(self, i: int, run: Callable[[], Any]) -> Any:
        """Compute a batch of a sequential step, whose shares are added in host memory and rounded as by the run."""
        reseed(self._trainer, self.span.first_number + i)
        if self.num_shares > 1 and i % (self._trainer.accumulate_grad_batches // self.num_shares) == 0:
            self._end_share()
        if self.num_shares == 1 or i < len(self.span.indices) - 1:
            return run()
        post_backward = (plugin := self._trainer.precision_plugin).post_backward  # it calls `on_after_backward`
        with replaced(plugin, "post_backward", lambda *args: self._average_shares() or post_backward(*args)):
            result = run()
        self._average_shares()  # if `training_step` has returned None
        return result

    def _end_share(self) -> None:
        for p, gradient in self._take_gradients():
            part = gradient.to("cpu", torch.promote_types(gradient.dtype, torch.float32))
            self._share_sums[p] = self._share_sums[p] + part if p in self._share_sums else part

    def _average_shares(self) -> None:
        if self.num_shares > 1:
            self._end_share()
            assign_gradients([(p, (total * (1 / self.num_shares)).to(p)) for p, total in self._share_sums.items()])
            self.num_shares, self._share_sums = 1, {}

    def _exchange(self) -> None:
        """Process the step's remaining microbatches and all-reduce the gradient, unless that is already done."""
        raise NotImplementedError

    def _finish(self) -> None:
        self._is_closed, self.num_shares = True, 1
        if not self.span.is_local:
            self._context.reader.receive(self._step.values)
            self._context.clock.tick(self._step.values)
        self._is_skipped = bool(self._step.skipped and self._shared)
        if self._is_skipped:
            self._take_gradients()
        if self._dependency:
            self._context.sharing.note_dependent(bool(self._changed_weights))
            self._context.notify(f"{self._dependency}, so every group computes all batches of a step")
        elif self._is_watching:
            self._context.sharing.note_independent()

    # Writes to weights -------------------------------------------------------------------------------

    def _writable_parameters(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return the trained and the other parameters to which `training_step` may write in this step."""
        has_devices = not has_rank_loop(self._trainer) and self._trainer.world_size > 1
        if self._shared > 1 or has_devices or self.span.leased or self._has_zero_grad_hook:
            return [], []
        optimized = [p for o in self._trainer.optimizers for group in o.param_groups for p in group["params"]]
        return writable_parameters(self._trainer.lightning_module, [p for p in optimized if p.requires_grad])

    def _recording_writes(self) -> AbstractContextManager[dict[Tensor, Tensor]]:
        """Return the context manager for a microbatch that undoes its writes to parameters, if it may make any."""
        is_known, num_committed = self._context.sharing.writes_weights, self._context.run.step
        if not is_known and num_committed >= WATCHED_STEPS:
            return nullcontext({})
        trained, others = self._writable_parameters()
        # Once the optimizer has its state, a copy of the trained weights would raise the peak memory.
        return recording_writes([*trained, *others] if is_known or num_committed == 0 else others, is_known)

    @contextmanager
    def _noting_writes(self) -> Iterator[None]:
        """Context manager for a batch that every group computes, which notes if it writes to a parameter."""
        is_watched = not self._context.sharing.writes_weights and self._context.run.step < TRIAL_STEPS
        parameters = [*chain(*self._writable_parameters())] if is_watched else []
        signatures = sampled_contents(parameters)
        yield
        if signatures != sampled_contents(parameters):
            self._note_written_weights()

    def _note_written_weights(self) -> None:
        self._context.sharing.writes_weights = True
        if self.num_shares > 1:
            self._context.run.notify(
                f"warning: training_step writes to weights, which it does once for each of {self.num_shares} ranks' "
                "batches here, and once in all under DDP: move that code to on_before_optimizer_step"
            )

    # Dependencies between batches --------------------------------------------------------------------

    def _find_dependency(self, is_edited: bool) -> str:
        """Return why the step's batches can't be computed independently, or an empty string if they can."""
        if is_edited:
            return "on_train_batch_start changes the batch"
        name = self._changed_weights or self._context.buffers.written
        changes = changes_since(self._start)
        for path, action, value in as_events(changes):
            if not name and path[0] == "module" and action != "append":
                with suppress(UnsupportedValue):  # an object that can't be sent is taken for a by-product
                    name = encode(value) and describe(path)
        if name:  # a group that gets no microbatch undoes none, and must still find this in every step
            self._context.attributes.keep_watching(changes)
        return name and f"{name} changes between the batches of a step"

    def _fall_back(self, i: int) -> None:
        """Switch to sequential batches in mid-step: discard the all-reduced gradient and recompute the first `i`."""
        self._exchange()
        self._take_gradients()
        self._context.run.discard_gradient()
        self._shared = 0
        if self._changed_weights:
            logger.warning(
                f"warning: {self._changed_weights} changed between the batches of step {int(self._step)}, so the "
                f"earlier ones run again with its new value: pass {remedies.option('sequential', True)} to avoid that"
            )
        for earlier in range(i):
            self._speculate(earlier)

    def _gradient_versions(self) -> list[Any]:
        tensors = self._watched.tensors.values() if self._watched else ()
        gradients = (unobserved_grad(t) for t in tensors if t.is_leaf)  # or the run couldn't split shares
        return [grad is not None and (id(grad), grad._version) for grad in gradients]

    def _enter_hooks(self, gradient_versions: list[Any]) -> None:
        if self._watched and not self._dependency:
            self._before_hooks = self._watched.signatures(), gradient_versions

    def _after_hooks(self) -> None:
        if self._watched and self._before_hooks:
            (signatures, versions), self._before_hooks = self._before_hooks, None
            edited = ["the gradient"] if versions and versions != self._gradient_versions() else []
            self._changed_weights = next(iter(self._watched.changed(signatures) + edited), self._changed_weights)

    def _watching(self, hook: Callable[[], None]) -> Callable[[], None]:
        def watched() -> None:
            self._enter_hooks([])
            hook()
            self._after_hooks()

        return watched

    # Computing a batch out of turn -------------------------------------------------------------------

    def _serve(
        self, microbatch: Microbatch, record: bool = False, position: int | None = None, folds: bool = True
    ) -> None:
        """Compute a microbatch's gradient and report its loss to the run, undoing its other side effects."""
        i = microbatch.number % self._trainer.accumulate_grad_batches if position is None else position
        if i >= self._available:
            microbatch.count(0.0, 0)
            return
        is_unread = isinstance(self._first_batch, UnreadBatch)
        if not is_unread:
            microbatch.report_batch(self._first_batch)
        with self._folding(microbatch if folds else None), self._context.run.computing(microbatch):
            loss, recordings = self._speculate(i, on_batch=microbatch.report_batch if is_unread else None)
        self._count(microbatch, loss)
        self._context.attach(microbatch.values, self.span.indices[i])
        if record:
            self._record(microbatch.values, loss, recordings)

    def _report_batch(self, microbatch: Microbatch) -> None:
        if microbatch.hashes_batch:
            is_unread = isinstance(self._first_batch, UnreadBatch)  # `training_step` may have changed what that reads
            microbatch.report_batch(self._prepared(0) if is_unread else self._first_batch)

    def _record(self, values: dict[str, Any], loss: Tensor | None, recordings: Mapping[str, Recording]) -> None:
        values.update({"loss": loss_repr(loss), **{name: r.side_values() for name, r in recordings.items()}})

    def _count(self, microbatch: Microbatch, loss: Tensor | None) -> None:
        """Report a batch's loss to the run, scaled so that the step's gradient is the sum over its batches."""
        undivided = 0.0 if loss is None else float(loss) * self._trainer.accumulate_grad_batches
        microbatch.count(undivided, 1, scale=self._loss_scale)

    @property
    def _loss_scale(self) -> float:
        shares = self.num_shares if self._shared == len(self.span.indices) else 1
        return shares / (self._trainer.accumulate_grad_batches if self.span.leased else self._shared)

    def _folding(self, microbatch: Microbatch | None) -> AbstractContextManager[None]:
        """Return a context manager in which a batch that is computed out of order may be folded into `microbatch`."""
        make_backward = self._optimization._make_backward_fn
        if microbatch is None or not self._context.run.may_fold:
            return nullcontext()
        return replaced(self._optimization, "_make_backward_fn", lambda o: self._folded(make_backward(o), microbatch))

    def _folded(self, backward_fn: Any, microbatch: Microbatch) -> Any:
        def backward(loss: Tensor) -> None:
            with self._context.run.backward_pass(microbatch, 1, self._loss_scale):
                backward_fn(loss)

        return backward_fn and backward

    def _speculate(
        self,
        i: int,
        start: BatchSnapshot | None = None,
        backward: bool = True,
        on_batch: Callable[[Any], None] | None = None,
    ) -> tuple[Tensor | None, dict[str, Recording]]:
        """Compute the step's batch `i` out of order, keeping its gradient and undoing its other side effects.

        The batch sees the user attributes of the snapshot `start`, by default those at the beginning of the step.
        `on_batch` receives the batch before `training_step` does.
        """
        context, index = self._context, self.span.indices[i]
        present, start = context.attributes.snapshot(), start or self._start
        if start is not present:
            context.attributes.restore(start)
        with self._progress_at(index), torch.enable_grad():
            batch = self._prepared(i)
            if on_batch:
                on_batch(batch)
            loss, recordings = (None, {}) if batch is None else self._forward_backward(i, batch, backward)
        context.attributes.restore(present)
        return loss, recordings

    def _prepared(self, i: int) -> Any:
        """Return batch `i` of the device for which this process is working, as `training_step` receives it."""
        is_loops_batch = i == 0 and not getattr(self._trainer.strategy, "device_index", None)
        if is_loops_batch and not isinstance(self._first_batch, UnreadBatch):
            return copy_batch(self._first_batch)
        reseed(self._trainer, self.span.first_number + i, Phase.BEFORE_BATCH)
        batch = self.span.load(self.span.indices[i])
        return None if batch is None else self._context.data.transfer(batch)

    def _forward_backward(self, i: int, batch: Any, backward: bool) -> tuple[Tensor | None, dict[str, Recording]]:
        trainer, effects, buffers = self._trainer, self._context.effects, self._context.buffers
        kwargs = trainer.fit_loop.epoch_loop._build_kwargs(OrderedDict(), batch, self.span.indices[i])
        reseed(trainer, self.span.first_number + i)
        written: dict[str, Any] = {}
        with buffers.recording(written), self._recording_writes() as weights:
            with effects.record(batch, is_first=i == 0) as forward:
                result = self._optimization._training_step(kwargs)
            extra = result.extra if self._context.has_batch_hooks else {}
            forward.add("the output of training_step", "result", (result.loss, extra))
            backward_fn = self._optimization._make_backward_fn(trainer.optimizers[0])
            with effects.record(batch, is_first=i == 0, before=forward.unchanged_attributes) as backward_recording:
                if backward and backward_fn and result.closure_loss is not None:
                    backward_fn(result.closure_loss)
        forward.buffers = written
        if weights:
            forward.obstacle = WRITTEN_WEIGHTS
            if has_hook(trainer, "on_before_backward", "backward", "on_after_backward"):  # one may have written them
                backward_recording.obstacle = WRITTEN_WEIGHTS
        return result.loss, {"forward": forward, "backward": backward_recording}

    @contextmanager
    def _progress_at(self, index: int) -> Iterator[None]:
        """Context manager that temporarily sets Lightning's batch progress counters to the batch at `index`."""
        progress = self._trainer.fit_loop.epoch_loop.batch_progress
        saved, offset = progress.state_dict(), index + 1 - progress.current.ready
        for counters in (progress.current, progress.total):
            counters.ready = counters.started = counters.ready + offset
            counters.processed = counters.completed = counters.ready - 1
        progress.is_last_batch = self._context.reader.is_last(index)
        try:
            yield
        finally:
            progress.load_state_dict(saved)

    def _parameters(self) -> list[Tensor]:
        optimized = (p for o in self._trainer.optimizers for group in o.param_groups for p in group["params"])
        return [*dict.fromkeys([*optimized, *self._trainer.lightning_module.parameters()])]

    def _take_gradients(self) -> Gradients:
        """Remove the gradients from the parameters, and return them."""
        taken = [(p, p.grad) for p in self._parameters() if p.grad is not None]
        for p, _ in taken:
            p.grad = None
        return taken


def assign_gradients(gradients: Gradients) -> None:
    """Set each parameter's `.grad`."""
    for p, gradient in gradients:
        p.grad = gradient


def add_gradients(gradients: Gradients) -> None:
    """Add to each parameter's `.grad`, out of place."""
    for p, gradient in gradients:
        p.grad = gradient if p.grad is None else gradient + p.grad


def loss_repr(loss: Tensor | None) -> str:
    """Return a text that is equal for equal losses, including NaN."""
    return "none" if loss is None else "nan" if math.isnan(value := float(loss)) else repr(value)


class LocalWindow(Window):
    """Computes the batches of one optimizer step in order, for a run with a single process."""

    def __init__(self, context: WindowContext, step: Step, span: Span) -> None:
        super().__init__(context, step, span)
        self._computed = 0
        if context.has_batch_hooks or self._has_zero_grad_hook:
            context.run.forbid_abandoning()  # a hook may change more than a snapshot copies, such as a large EMA
        else:
            context.run.undo_if_abandoned(self._undo_batches)

    def _undo_batches(self) -> None:
        self._context.attributes.restore(self._start)
        self._context.buffers.undo()

    def _compute_shared(self, i: int, closure: Any, run: Callable[[], Any]) -> Any:
        # The run checks that its first microbatch doesn't change the model, but this hook may.
        microbatch = None if i == 0 and self._has_zero_grad_hook else self._next_microbatch(i)
        reseed(self._trainer, self.span.first_number + i)
        written: dict[str, Any] = {}
        # Until the next batch, this one's gradients are still the parameters', where a hook may read or change them.
        is_exposed = i + 1 < self._shared and (self._context.has_batch_hooks or self._has_zero_grad_hook)
        backward_fn = (
            closure._backward_fn if microbatch is None or is_exposed else self._folded(closure._backward_fn, microbatch)
        )
        with (
            self._context.buffers.recording(written),
            self._recording_writes() as weights,
            replaced(closure, "_backward_fn", backward_fn),
        ):
            result = run()
        if microbatch is None:
            gradients = self._take_gradients()
            microbatch = self._next_microbatch(i)
            assign_gradients(gradients)
        self._report_batch(microbatch)
        self._count(microbatch, result.loss)
        self._context.attach(microbatch.values, self.span.indices[i])
        self._computed = i + 1
        if self._computed == self._shared:
            self._exchange()
        elif written:  # end the microbatch before the buffers change
            self._microbatches = chain([next(self._microbatches)], self._microbatches)
        self._context.buffers.apply(written)
        if weights:
            self._note_written_weights()
        for p, value in weights.items():
            p.data.copy_(value)
        return result

    def _next_microbatch(self, i: int) -> Microbatch:
        for microbatch in self._microbatches:
            if microbatch.is_repeat:
                self._serve(microbatch)
            elif microbatch.number % self._trainer.accumulate_grad_batches == i:
                return microbatch
            else:  # the loader yielded None
                self._count(microbatch, None)
        raise AssertionError("the step has fewer microbatches than batches")

    def _fall_back(self, i: int) -> None:
        """Compute the step's other batches first, as groups have, so that the run records the same loss."""
        self._computed = self._shared
        super()._fall_back(i)

    def _exchange(self) -> None:
        self._available = self._computed
        for microbatch in self._microbatches:
            self._serve(microbatch)
