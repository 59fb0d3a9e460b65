"""The batch hooks of the ranks after the first. Uses private names of Lightning.

Lightning's loop calls each hook once, for rank 0. Most hooks, such as an EMA's, would do the same on every rank. But if
a call uses the rank's own data, then the hook is repeated for each other rank, in every process. What DDP would combine
and what the rank's `training_step` would see is kept, and the other effects are undone.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.overrides import TorchFunctionMode

from outlast.core.gradients.numerics.rng import RngState
from outlast.lightning.data.training_data import batch_signature
from outlast.lightning.hooks import is_passive
from outlast.lightning.internals import import_for
from outlast.lightning.ranks.ddp_ranks import is_synced
from outlast.lightning.ranks.rank_gradients import RankGradients
from outlast.lightning.ranks.synced_effects import SyncedEffects, as_rank_zeros, synced_calls
from outlast.lightning.state import callback_models
from outlast.lightning.step.batch_effects import Recording
from outlast.lightning.step.context import FitContext
from outlast.lightning.step.metric_calls import MetricRecorder
from outlast.programs.api.checks.collectives import warn_of_difference
from outlast.programs.data.batch_contents import copy_batch, hash_batch, tensors_in
from outlast.programs.effects.record import Call, Write
from outlast.programs.effects.training_watch import tensor_dicts
from outlast.programs.effects.watch import can_undo, watch_members
from outlast.programs.effects.weights import StagedWeights, Weights
from outlast.programs.state.tracking.objects import Kind
from outlast.utils.patching import replaced

_START = "on_train_batch_start"
_END = "on_train_batch_end"
_AFTER_BACKWARD = "on_after_backward"


@dataclass
class RankBatch:
    """What another rank has of the batch that Lightning's loop is at.

    Attributes:
        edited: The batch, if `on_train_batch_start` has changed it.
        assignments: What the rank's `on_train_batch_start` has assigned to attributes.
        step_assignments: The same for its `training_step`.
        output: The output of its `training_step`, as `on_train_batch_end` receives it.
    """

    edited: Any = None
    assignments: list[Write] = field(default_factory=list)
    step_assignments: list[Write] = field(default_factory=list)
    output: dict[str, Any] = field(default_factory=dict)


class RankHooks:
    """Observes rank 0's calls of the batch hooks, and repeats them for the other ranks where that matters.

    Args:
        context: The objects shared across the `fit`.
        load: Returns the batch of the loop's current index, on the device, for the rank for which the process works.

    Attributes:
        batches: The current batch of each rank after the first.
        covers_all_ranks: Whether the other ranks compute that batch. They needn't if it has no backward pass, as in
            the last epoch of stochastic weight averaging, and the program has nothing else that DDP would combine.
        gradients: The ranks' gradients, while a sequential step accumulates them.
    """

    def __init__(self, context: FitContext, load: Callable[[], Any]) -> None:
        self._context = context
        self._trainer = context.trainer
        self._load = load
        self._results = context.trainer.fit_loop.epoch_loop._results
        self.gradients: RankGradients | None = None
        self.begin_batch()

    def begin_batch(self) -> None:
        """Forget the previous batch."""
        self.batches = {rank: RankBatch() for rank in range(1, self._trainer.strategy.num_ranks)}
        self.covers_all_ranks = not self._trainer.fit_loop._skip_backward or self._has_synced_values()

    def _has_synced_values(self) -> bool:
        """Return whether the program has a torchmetrics object, or has logged a value with `sync_dist` in training."""
        has_logged = any(result.meta.sync.should for result in self._results.values())
        return has_logged or bool(self._context.watcher.watch().metrics)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which Lightning calls the batch hooks through this object."""
        calls = import_for(self._trainer, "trainer.call")
        wrappers = {"_call_callback_hooks": self._call_callbacks, "_call_lightning_module_hook": self._call_module}
        with ExitStack() as stack:
            for name, wrapper in wrappers.items():
                stack.enter_context(replaced(calls, name, partial(wrapper, getattr(calls, name))))
            yield

    def _is_observed(self, trainer: Any, name: str, owners: Iterable[Any]) -> bool:
        is_per_rank = name in (_START, _END) or (name == _AFTER_BACKWARD and self.gradients is not None)
        if not is_per_rank or trainer is not self._trainer or not self.covers_all_ranks:
            return False
        return not all(is_passive(getattr(owner, name)) for owner in owners)

    def _call_module(self, call: Callable[..., Any], trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        if not self._is_observed(trainer, name, [trainer.lightning_module]):
            return call(trainer, name, *args, **kwargs)
        return self._call_for_all(trainer.lightning_module, name, partial(call, trainer, name), args)

    def _call_callbacks(self, call: Callable[..., None], trainer: Any, name: str, *args: Any, **kwargs: Any) -> None:
        if not self._is_observed(trainer, name, trainer.callbacks):
            call(trainer, name, *args, **kwargs)
            return
        for callback in trainer.callbacks:  # Lightning has no function that calls a single one
            hook = partial(getattr(callback, name), trainer, trainer.lightning_module)
            with (
                replaced(trainer.lightning_module, "_current_fx_name", name),
                trainer.profiler.profile(f"[Callback]{callback.state_key}.{name}"),
            ):
                if is_passive(hook.func):
                    hook(*args)
                else:
                    self._call_for_all(callback, name, hook, args)

    def _call_for_all(self, owner: Any, name: str, hook: Callable[..., Any], args: Sequence[Any]) -> Any:
        """Call one object's hook for rank 0 and, if necessary, for the others. Return rank 0's result."""
        call = _ObservedCall(self._context)
        with call.observing(self._inputs(name, args)):
            result = hook(*args)
        if not call.differs_between_ranks:
            return result
        if obstacle := call.find_obstacle():
            warn_of_difference(
                f"{type(owner).__name__}.{name} sees only rank 0's batches, because it also {obstacle}: move one of "
                "the two parts to a separate callback"
            )
        others = [] if obstacle else self._repeat_all(call, name, hook, args)
        synced = SyncedEffects(self._results, self._context.watcher.roots, others)
        synced.update_metrics()
        for log_args, options in call.synced_logs:
            synced.log(*log_args, **options)
        return result

    def _inputs(self, name: str, args: Sequence[Any]) -> Any:
        """Return the data of rank 0 through which a hook can affect that rank's gradient."""
        if name == _AFTER_BACKWARD:
            return [p.grad for p in self._trainer.lightning_module.parameters()]
        return args[0] if name == _START else None

    def _repeat_all(
        self, call: "_ObservedCall", name: str, hook: Callable[..., Any], args: Sequence[Any]
    ) -> list[list[Call]]:
        """Repeat a hook for the other ranks, and return the `synced_calls` of each."""
        others = list[list[Call]]()
        rng = RngState()
        for rank, own in self.batches.items():
            with self._trainer.strategy.as_device(rank), ExitStack() as stack:
                batch = self._load() if own.edited is None else own.edited
                if batch is None:
                    continue
                if name == _AFTER_BACKWARD and self.gradients:
                    stack.enter_context(self.gradients.of_rank(rank))
                signature = batch_signature(batch)
                index = self._trainer.fit_loop.batch_idx
                own_args = {_START: (batch, index), _END: (own.output, batch, index), _AFTER_BACKWARD: ()}[name]
                recording = call.repeat(partial(hook, *own_args), batch, [*own.assignments, *own.step_assignments])
            if name == _START:
                own.assignments += recording.assignments()
                if signature != batch_signature(batch):
                    own.edited = batch
            others.append(synced_calls([recording]))
        if call.written and call.synced_logs and name != _AFTER_BACKWARD:
            # The repetitions have started from the written weights. One on rank 0's data shows what depends on no data.
            with self._trainer.strategy.as_device(1):
                control = synced_calls([call.repeat(partial(hook, *copy_batch(args)), args[-2], [])])
            others = [_without_common_values(calls, control) for calls in others]
        rng.restore()
        return others


def _without_common_values(calls: list[Call], control: list[Call]) -> list[Call]:
    """Mark the logged values that both lists of `synced_calls` have as the same as rank 0's."""
    common = {hash_batch(call) for call in control if not call.path}
    return [as_rank_zeros(call) if hash_batch(call) in common else call for call in calls]


class _ObservedCall:
    """Rank 0's call of a hook, with the state from before it.

    Args:
        context: The objects shared across the `fit`.

    Attributes:
        differs_between_ranks: Whether the call has used its inputs, updated a metric or logged with `sync_dist`.
        synced_logs: The arguments of those `log` calls, which haven't been executed yet.
        written: If it differs between ranks, the weights to which the call has written.
    """

    def __init__(self, context: FitContext) -> None:
        self._context = context
        self._trainer = context.trainer
        self._models = nn.ModuleList([self._trainer.lightning_module, *callback_models(self._trainer)])
        self._before = context.watcher.watch()
        self._rng = RngState()
        self._metric_calls = Recording()
        self._stepped = list[Any]()
        self._optimizer_versions = _state_versions(self._trainer)
        self.differs_between_ranks = False
        self.synced_logs: list[tuple[tuple[str, str, Tensor], dict[str, Any]]] = []
        self.written: list[Tensor] = []

    @contextmanager
    def observing(self, inputs: Any) -> Iterator[None]:
        """Context manager for the call."""
        results = self._trainer.fit_loop.epoch_loop._results
        use = _TensorUse(tensors_in(inputs))
        signature = batch_signature(inputs)
        signatures = Weights(self._models).signatures()
        recorder = MetricRecorder(
            self._metric_calls, self._before.metrics, True, self._trainer.strategy.root_device.type
        )
        with ExitStack() as stack:
            stack.enter_context(replaced(results, "log", partial(self._log, results.log)))
            stack.enter_context(recorder.installed())
            stack.enter_context(register_optimizer_step_pre_hook(lambda optimizer, *_: self._stepped.append(optimizer)))
            if signature:
                stack.enter_context(use)
            yield
        self._metric_calls.reduced_values = recorder.reduced_values
        has_used_inputs = use.is_used or signature != batch_signature(inputs)
        self.differs_between_ranks = bool(has_used_inputs or self.synced_logs or synced_calls([self._metric_calls]))
        if self.differs_between_ranks:
            weights = Weights(self._models)
            self.written = [weights.tensors[name] for name in weights.changed(signatures)]

    def _log(self, log: Callable[..., None], hook: str, name: str, value: Any, **options: Any) -> None:
        if isinstance(value, Tensor) and is_synced(options):
            self.synced_logs.append(((hook, name, value), options))
        else:
            log(hook, name, value, **options)

    def find_obstacle(self) -> str:
        """Return a clause that says why the hook can't be repeated, or an empty string."""
        if self._stepped:
            return "steps an optimizer"
        if self._optimizer_versions != _state_versions(self._trainer):
            return "changes an optimizer's state"
        if self._metric_calls.reduced_values and synced_calls([self._metric_calls]):
            return "computes a metric over all ranks"
        changes = self._before.changes()  # which also updates `lasting`
        for change in (*changes, *self._before.lasting):
            if change.entry.kind is Kind.ITERATOR:
                return f"advances the iterator {change.name}"
            if change.entry.kind is Kind.ARRAY and not can_undo(change):
                return f"changes {change.name}, which is too large to copy"
        return ""

    def repeat(self, hook: Callable[[], Any], batch: Any, assignments: Sequence[Write]) -> Recording:
        """Run the hook for another rank, given that rank's assignments to attributes. Return its effects, undone.

        It draws rank 0's random numbers, as DDP's ranks do after `seed_everything`.
        """
        watcher = self._context.watcher
        with watcher.out_of_turn(self._before):
            for assignment in assignments:
                assignment.apply(watcher.roots)
            self._rng.restore()
            with self._keeping_weights(), self._context.effects.record(batch, is_first=True) as recording:
                hook()
        return recording

    @contextmanager
    def _keeping_weights(self) -> Iterator[None]:
        """Context manager that undoes the hook's changes to parameters and buffers."""
        with watch_members(tensor_dicts([self._models], "_buffers")).undoing():
            staged = StagedWeights(self.written)
            yield
            staged.discard()


def _state_versions(trainer: Any) -> list[int]:
    """Return numbers that change when a tensor in an optimizer's state is written."""
    states = (
        state for optimizer in trainer.optimizers for state in optimizer.state.values() if isinstance(state, dict)
    )
    return [value._version for state in states for value in state.values() if isinstance(value, Tensor)]


class _TensorUse(TorchFunctionMode):
    """Notes whether any of some tensors is passed to a function or a method of PyTorch."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        super().__init__()
        self._ids = set(map(id, tensors))
        self.is_used = False

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        self.is_used = self.is_used or not self._ids.isdisjoint(map(id, tensors_in((args, kwargs))))
        return func(*args, **(kwargs or {}))
