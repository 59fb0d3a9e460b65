"""The side effects of computing a batch, which one group records and all groups replay.

A compiled `training_step` calls the recorders, which `torch.compile` must not trace. So a metric's recorded call runs
eagerly, as its replay does.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from outlast.data.batch_contents import tensors_in
from outlast.lightning.attributes import UserAttributes, apply_change, as_events, changes_since, describe, is_in_metric
from outlast.lightning.batch_snapshot import BatchSnapshot
from outlast.lightning.compilation import run_eagerly
from outlast.lightning.internals import import_for
from outlast.lightning.watched_lists import watching_lists
from outlast.state.tracking.objects import resolve
from outlast.state.tracking.snapshot import Path, Snapshot
from outlast.state.value_encoding import Encoded, UnsupportedValue, decode, encode, join
from outlast.utils.patching import replaced

MAX_BYTES = 2**24
"""The size limit of a batch's recorded side effects. Above it, every group recomputes the batch instead."""

BUILTIN_REDUCTIONS: dict[str, Any] = {"min": min, "max": max, "sum": sum}
_TORCH_REDUCTIONS: dict[str, Any] = {name: getattr(torch, name) for name in ("min", "max", "sum", "mean")}

Event = tuple[Any, ...]
"""One side effect. Its first item is its kind, or the path of an attribute that has changed."""


class CallRecorder(Protocol):
    """Receives a batch's calls of `self.log` and of metrics, as a `Recording` does."""

    def add(self, name: str, *event: Any) -> None:
        """Record a call."""

    def add_obstacle(self, name: str) -> None:
        """Note a call that can't be replayed."""


class Recording:
    """The ordered side effects of one forward or backward pass: logging, metric updates and attribute changes.

    Attributes:
        obstacle: Why they can't be replayed, or an empty string.
        reduced_values: The results of torchmetrics objects that DDP would compute from all ranks' batches.
        reads: The names of the module's lists that were read, and not only appended to.
        buffers: For a forward pass, the batch's writes to buffers, which `BatchBuffers` applies.
        unchanged_attributes: The snapshot from before the pass, if the pass has changed nothing in it but metrics.
    """

    def __init__(self) -> None:
        self._events: list[Encoded | Event] = []
        """Copies of the events. Those that can't be sent are kept as they are."""
        self.obstacle = ""
        self.reduced_values: list[Tensor] = []
        self.reads: set[str] = set()
        self.buffers: dict[str, Any] = {}
        self.unchanged_attributes: BatchSnapshot | None = None

    def add(self, name: str, *event: Any) -> None:
        """Record one side effect of a batch, such as a `self.log` call, for other groups to repeat.

        If it can't be serialized or is too large, `name` describes it as the obstacle.
        """
        encoded = encode_to_send(event)
        self._events.append(encoded or event)
        if not encoded:
            self.add_obstacle(name)

    def add_obstacle(self, name: str) -> None:
        """Note an effect that can't be replayed, so that every group has to run the batch itself."""
        self.obstacle = self.obstacle or name

    def events(self) -> list[Event]:
        """Return the side effects in their order, including those that can't be sent."""
        return [decode(event) if isinstance(event, Encoded) else event for event in self._events]

    def assignments(self) -> list[Event]:
        """Return the arguments of `apply_change` for the attributes that have got a new value which can be sent."""
        events = map(decode, self._encoded())
        return [event for event in events if isinstance(event[0], tuple) and event[1] in ("set", "fill")]

    def _encoded(self) -> list[Encoded]:
        return [event for event in self._events if isinstance(event, Encoded)]

    def side_values(self) -> dict[str, Any]:
        """Return the recorded side effects as a dict that is sent to other groups for `BatchEffects.replay`."""
        events = join([] if self.obstacle else self._encoded())
        return {
            "events": tuple(events),
            "obstacle": self.obstacle,
            "reads": sorted(self.reads),
            "buffers": self.buffers,
        }


def encode_to_send(value: Any) -> Encoded | None:
    """Return a serialized copy of a value, or None if it can't be serialized or is too large."""
    with suppress(UnsupportedValue):
        encoded = encode(value)
        if sum(t.nbytes for t in encoded.tensors) <= MAX_BYTES:
            return encoded
    return None


class BatchEffects:
    """Records and replays calls of `self.log`, calls of torchmetrics objects, and changes to attributes.

    Args:
        trainer: Lightning's trainer.
        attributes: The tracked attributes.
        results: The logged values of the loop that runs the batches. By default, that is the training loop.
    """

    def __init__(self, trainer: Any, attributes: UserAttributes, results: Any = None) -> None:
        self._trainer, self._attributes = trainer, attributes
        self._results = trainer.fit_loop.epoch_loop._results if results is None else results
        self._batch_size_of = import_for(trainer, "utilities.data").extract_batch_size

    @contextmanager
    def record(self, batch: Any, is_first: bool, before: BatchSnapshot | None = None) -> Iterator[Recording]:
        """Context manager that records the side effects of a forward or backward pass, for replay on every group.

        Calls of `self.log` are recorded without being executed. The caller must undo the other effects.

        Args:
            batch: The batch from which Lightning infers the batch size.
            is_first: Whether this is the step's first batch, so that the attributes have their true values.
            before: The `unchanged_attributes` of the pass that has just ended, which save taking a new snapshot.
        """
        recording, before = Recording(), before or self._attributes.snapshot()
        with self.recording_calls(recording, batch, before.metrics, is_first), ExitStack() as stack:
            if not is_first:
                stack.enter_context(watching_lists(before, recording.reads))
            yield recording
        changes = changes_since(before)
        if not before.has_new_hooks() and all(map(is_in_metric, changes)):
            recording.unchanged_attributes = before
        for path, action, value in as_events(changes):
            recording.add(describe(path), path, action, value)
            if not is_first and action != "append":
                recording.add_obstacle(describe(path))

    @contextmanager
    def recording_calls(
        self, recording: CallRecorder, batch: Any, metrics: list[tuple[Path, Any]], is_first: bool
    ) -> Iterator[None]:
        """Context manager that records only the calls of `self.log` and of some metrics; see `record`."""
        connector = self._trainer._logger_connector
        with ExitStack() as stack:
            stack.callback(setattr, connector, "_current_fx", connector._current_fx)
            stack.enter_context(replaced(self._results, "log", partial(self._record_log, recording, batch, metrics)))
            stack.enter_context(recording_metrics(recording, metrics, is_first))
            yield

    @run_eagerly
    def _record_log(
        self,
        recording: CallRecorder,
        batch: Any,
        metrics: list[tuple[Path, Any]],
        /,
        hook: str,
        name: str,
        value: Any,
        **options: Any,
    ) -> None:
        del options["sync_dist_fn"]
        reduction = options.pop("reduce_fx")
        for prefix, functions in (("", _TORCH_REDUCTIONS), ("builtin ", BUILTIN_REDUCTIONS)):
            reduction = next((prefix + key for key, f in functions.items() if f is reduction), reduction)
        path = None
        if not isinstance(value, Tensor):
            path, value = next(((p, None) for p, metric in metrics if metric is value), (None, value))
        elif options["batch_size"] is None and options["on_epoch"] and str(reduction).lower() in ("mean", "avg"):
            options["batch_size"] = self._batch_size_of(batch)
        recording.add(f"self.log({name!r})", "log", hook, name, value, path, reduction, options)

    def obstacle(self, recorded: Mapping[str, Any], start: Snapshot) -> str:
        """Return the name of what prevents replaying a batch's recorded side effects, or an empty string.

        `start` is the attribute snapshot from which the batch was computed.
        """
        if recorded["obstacle"] or not recorded["reads"]:
            return recorded["obstacle"]
        changed = {describe(path[: i + 1]) for path, *_ in as_events(changes_since(start)) for i in range(len(path))}
        return next((name for name in recorded["reads"] if name in changed), "")

    def replay(self, recorded: Mapping[str, Any]) -> Any:
        """Apply a batch's recorded side effects, and return the output of `training_step` if it was recorded."""
        return self.replay_events(decode(recorded["events"]))

    def replay_events(self, events: Iterable[Any]) -> Any:
        """Like `replay`, for decoded events."""
        roots, result = self._attributes.roots, None
        for event in events:
            match event:
                case ("log", hook, name, value, path, reduction, options):
                    reduce_fx = BUILTIN_REDUCTIONS.get(reduction.partition(" ")[2], reduction)
                    self._log(hook, name, resolve(roots, path) if path else value, reduce_fx=reduce_fx, **options)
                case ("metric", path, method, args, kwargs):
                    getattr(resolve(roots, path), method)(*args, **kwargs)
                case ("result", value):
                    result = value
                case _:
                    apply_change(roots, *event)
        return result

    def _log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        """Do what `LightningModule.log` does after validating its arguments."""
        connector = self._trainer._logger_connector
        if connector.should_reset_tensors(hook):
            self._results.reset(metrics=False, fx=hook)
        self._results.log(hook, name, value, sync_dist_fn=self._trainer.strategy.reduce, **options)
        connector._current_fx = hook


@contextmanager
def recording_metrics(recording: CallRecorder, metrics: list[tuple[Path, Any]], is_first: bool) -> Iterator[None]:
    """Context manager that executes and records the calls of torchmetrics objects."""
    recorder = _MetricRecorder(recording, is_first)
    with ExitStack() as stack:
        for path, metric in metrics:
            for method in ("forward", "update", "reset", "compute"):
                call = partial(recorder.call, path, metric, method, getattr(metric, method))
                stack.enter_context(replaced(metric, method, call))
        yield


class _MetricRecorder:
    """Records the calls of torchmetrics objects, except those made from within a metric."""

    def __init__(self, recording: CallRecorder, is_first: bool) -> None:
        self._recording, self._is_first = recording, is_first
        self._is_in_call = False

    @run_eagerly
    def call(
        self, path: Path, metric: Any, method: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Record a call of a metric's method, and make it through `original`."""
        if self._is_in_call:
            return original(*args, **kwargs)
        recording = self._recording
        if method == "compute" and not self._is_first:  # the result depends on the preceding batches
            recording.add_obstacle(f"{describe(path)}.compute()")
        else:
            recording.add(f"the input of {describe(path)}", "metric", path, method, args, kwargs)
        with replaced(self, "_is_in_call", True):
            result = original(*args, **kwargs)
        is_reduced = method == "compute" or getattr(metric, "dist_sync_on_step", False)
        if is_reduced and isinstance(recording, Recording):
            recording.reduced_values += tensors_in(result)
        return result
