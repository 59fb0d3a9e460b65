"""The side effects of a batch in Lightning, which one process records and all replay. Uses private names of Lightning.

They are its calls of `self.log` and of torchmetrics objects, and its changes to attributes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from outlast.lightning.internals import import_for
from outlast.lightning.step.callback_reads import noting_callback_reads
from outlast.lightning.step.metric_calls import MetricRecorder, is_same_result, replay_call, watch_metrics
from outlast.programs.effects.batch_watch import BatchWatch, BatchWatcher
from outlast.programs.effects.compilation import run_eagerly
from outlast.programs.effects.obstacles import Obstacle
from outlast.programs.effects.record import CALL_RESULT, Call, Effect, EffectRecord, Output, Write, describe
from outlast.programs.effects.training_watch import FLAGS
from outlast.programs.state.tracking.objects import resolve
from outlast.programs.state.tracking.snapshot import Path
from outlast.programs.state.value_encoding import UnsupportedValue, encode
from outlast.utils.patching import assigned, replaced

MAX_BYTES = 2**24
"""The size limit of a training batch's recorded side effects. Above it, every group recomputes the batch instead."""

BUILTIN_REDUCTIONS: dict[str, Any] = {"min": min, "max": max, "sum": sum}
_TORCH_REDUCTIONS: dict[str, Any] = {name: getattr(torch, name) for name in ("min", "max", "sum", "mean")}
STEP_OUTPUT = "output of training_step"
"""The name of the `Output` with the loss and the other values that `training_step` has returned."""


class Recording(EffectRecord):
    """The record of a training batch's forward or backward pass, or of a batch hook.

    Attributes:
        reduced_values: The results of torchmetrics objects that DDP would compute from all ranks' batches.
        was_read: By dotted path, whether the lists and the callbacks' attributes that were observed have been read.
        changed: The result of `find_dependency` for its changes.
        buffers: For a forward pass, the batch's writes to buffers, which `BatchBuffers` applies.
        unchanged: The watch from before the pass, if the pass has changed nothing in it but metrics.
    """

    def __init__(self) -> None:
        super().__init__(MAX_BYTES)
        self.reduced_values: list[Tensor] = []
        self.was_read: dict[str, bool] = {}
        self.changed = ""
        self.buffers: dict[str, Any] = {}
        self.unchanged: BatchWatch | None = None

    def assignments(self) -> list[Write]:
        """Return the changes that have given an attribute a new value which can be sent."""
        writes = (effect for effect in self.effects(only_copies=True) if isinstance(effect, Write))
        return [write for write in writes if write.action in ("set", "fill")]

    def side_values(self) -> dict[str, Any]:
        """Return the record as a dictionary that is sent to other groups."""
        return {
            "effects": self.encode(),
            "obstacle": self.obstacle,
            "was read": self.was_read,
            "changed": self.changed,
            "buffers": self.buffers,
        }


class BatchEffects:
    """Records and replays the side effects of the batches of one of Lightning's loops.

    Args:
        trainer: Lightning's trainer.
        watcher: Watches the attributes.
        results: The values that are logged in that loop.
        allows_rounding: Returns whether another process may have rounded a metric's result differently.
    """

    def __init__(self, trainer: Any, watcher: BatchWatcher, results: Any, allows_rounding: Callable[[], bool]) -> None:
        self._trainer = trainer
        self._watcher = watcher
        self._results = results
        self._allows_rounding = allows_rounding
        self._batch_size_of = import_for(trainer, "utilities.data").extract_batch_size
        self._device_type = trainer.strategy.root_device.type

    # Recording ---------------------------------------------------------------------------------------

    @contextmanager
    def record(
        self, batch: Any, is_first: bool, before: BatchWatch | None = None, is_backward: bool = False
    ) -> Iterator[Recording]:
        """Context manager that records the side effects of a pass or a hook, for replay on every group.

        Calls of `self.log` are recorded without being executed. The caller must undo the other effects.

        Args:
            batch: The batch from which Lightning infers the batch size.
            is_first: Whether this is the step's first batch, so that the attributes have their true values.
            before: A watch that is known to have the present state, which saves a comparison.
            is_backward: Whether this is a backward pass.
        """
        recording = Recording()
        before = before or self._watcher.watch()
        with ExitStack() as stack:
            metric_calls = stack.enter_context(self.recording_calls(recording, batch, before.metrics, is_first))
            if not is_first:
                stack.enter_context(self._watcher.noting_reads(before, recording.was_read))
                stack.enter_context(noting_callback_reads(self._trainer, before.objects.roots, recording.was_read))
            yield recording
        recording.reduced_values = metric_calls.reduced_values
        if is_backward and metric_calls.has_results:  # at its replay, it is too late to run the forward pass
            recording.add_obstacle("a metric's result in the backward pass")
        changes = before.collection_changes()
        if not before.objects.has_new_hooks() and all(map(before.is_in_metric, changes)):
            recording.unchanged = before
        writes = [*before.writes(changes)]
        recording.changed = find_dependency(writes)
        for write in writes:
            recording.add(describe(write.path), write)
            if write.path[0] == FLAGS:
                recording.add_obstacle(write.path[1])
            elif not is_first and write.action != "append":
                recording.add_obstacle(describe(write.path))

    @contextmanager
    def recording_calls(
        self,
        record: EffectRecord,
        batch: Any,
        metrics: Sequence[tuple[Path, Any]],
        is_first: bool,
        undoes: bool = False,
    ) -> Iterator[MetricRecorder]:
        """Context manager that records only the calls of `self.log` and of some metrics; see `MetricRecorder`."""
        connector = self._trainer._logger_connector
        recorder = MetricRecorder(record, metrics, is_first, self._device_type)
        with ExitStack() as stack:
            stack.callback(setattr, connector, "_current_fx", connector._current_fx)
            stack.enter_context(replaced(self._results, "log", partial(self._record_log, record, batch, metrics)))
            stack.enter_context(recorder.installed(undoes))
            yield recorder

    @run_eagerly
    def _record_log(
        self,
        record: EffectRecord,
        batch: Any,
        metrics: Sequence[tuple[Path, Any]],
        /,
        hook: str,
        name: str,
        value: Any,
        **options: Any,
    ) -> None:
        """Record a call of `self.log`. A metric is recorded as its path, and a reduction as its name."""
        del options["sync_dist_fn"]
        reduction = options["reduce_fx"]
        for prefix, functions in (("", _TORCH_REDUCTIONS), ("builtin ", BUILTIN_REDUCTIONS)):
            reduction = next((prefix + key for key, f in functions.items() if f is reduction), reduction)
        options["reduce_fx"] = reduction
        if not isinstance(value, Tensor):
            value = next((path for path, metric in metrics if metric is value), value)
        elif options["batch_size"] is None and options["on_epoch"] and str(reduction).lower() in ("mean", "avg"):
            options["batch_size"] = self._batch_size_of(batch)
        record.add(f"self.log({name!r})", Call((), "log", (hook, name, value), options))

    # Replaying ---------------------------------------------------------------------------------------

    def missed_change(self, recorded: Mapping[str, Any], start: BatchWatch, suspects_all: bool) -> str:
        """Return the name of a change since `start` on which a pass that has seen that state may depend, if any.

        Args:
            recorded: The `side_values` of the pass.
            start: Has the attributes from which the batch was computed.
            suspects_all: Whether a change also counts if no read of it could have been observed.
        """
        observed = recorded["was read"]
        if not (suspects_all or any(observed.values())):
            return ""
        for change in start.collection_changes():
            for write in start.writes([change]):
                owners = [describe(write.path[: i + 1]) for i in range(len(write.path))]
                if any(map(observed.get, owners)):
                    return owners[-1]
                is_observed = owners[-1] in observed or (owners[0] in observed and not start.has_alias(change))
                if suspects_all and not is_observed:
                    return owners[-1]
        return ""

    def begin_replay(self, effects: Sequence[Effect], checks_results: bool = True) -> Callable[[], None]:
        """Repeat a record's calls of metrics, and return a function that applies its other effects.

        The batch has used the results of those calls. A metric whose result depends on its history, such as
        `MinMaxMetric`, may now return another, so these calls come first.

        Raises:
            Obstacle: A call has returned something else than it did out of turn. Nothing has changed then. The message
                names what the result depends on.
        """
        roots = self._watcher.roots
        calls = (effect for effect in effects if isinstance(effect, Call) and effect.path)
        metrics = {call.path: resolve(roots, call.path) for call in calls}
        has_results = any(isinstance(effect, Output) and effect.name == CALL_RESULT for effect in effects)
        watch = watch_metrics(metrics.values()) if checks_results and has_results else None
        remaining = list[Callable[[], None]]()
        path = ()
        result = None
        for effect in effects:
            match effect:
                case Call(path=()):
                    remaining.append(self._prepare_log(*effect.args, **effect.kwargs))
                case Call():
                    path = effect.path
                    result = replay_call(metrics[effect.path], effect, self._device_type)
                case Write():
                    remaining.append(partial(effect.apply, roots))
                case Output(name, recorded):
                    if watch and name == CALL_RESULT and not is_same_result(recorded, result, self._allows_rounding()):
                        watch.undo()
                        raise Obstacle(f"the history of {describe(path)}")
        return partial(_call_all, remaining)

    def _prepare_log(self, hook: str, name: str, value: Any, reduce_fx: str, **options: Any) -> Callable[[], None]:
        """Return a function that repeats a call of `self.log`. For a metric, it logs the present value of its batch."""
        options["reduce_fx"] = BUILTIN_REDUCTIONS.get(reduce_fx.partition(" ")[2], reduce_fx)
        if isinstance(value, Tensor):
            return partial(self._log, hook, name, value, **options)
        metric = resolve(self._watcher.roots, value)
        with_batch_value = assigned(metric, "_forward_cache", metric._forward_cache)
        return partial(with_batch_value(self._log), hook, name, metric, **options)

    def _log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        """Do what `LightningModule.log` does after validating its arguments."""
        connector = self._trainer._logger_connector
        if connector.should_reset_tensors(hook):
            self._results.reset(metrics=False, fx=hook)
        self._results.log(hook, name, value, sync_dist_fn=self._trainer.strategy.reduce, **options)
        connector._current_fx = hook


def find_dependency(writes: Iterable[Write]) -> str:
    """Return the name of the first change that makes a step sequential, or an empty string.

    That is any change but an append, or the assignment of an object that can't be sent. A restarted process creates
    such an object again, so the mode must not depend on it. `BatchEffects.missed_change` covers both.
    """
    for path, action, value in writes:
        if path[0] == FLAGS:
            return path[1]
        with suppress(UnsupportedValue):
            if action != "append" and encode(value):
                return describe(path)
    return ""


def _call_all(functions: Sequence[Callable[[], None]]) -> None:
    for function in functions:
        function()
