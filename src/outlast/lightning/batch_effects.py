"""The side effects of computing a batch, which one group records and all groups replay."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Protocol

import torch
from torch import Tensor

from outlast.lightning.attributes import METRICS, UserAttributes, apply_change, batch_changes, describe
from outlast.lightning.internals import import_for
from outlast.state.tracking.objects import resolve
from outlast.state.tracking.snapshot import Path, Snapshot
from outlast.state.value_encoding import Encoded, UnsupportedValue, decode, encode, join
from outlast.utils.patching import replaced

MAX_BYTES = 2**24
"""The size limit of a batch's recorded side effects. Above it, every group recomputes the batch instead."""

BUILTIN_REDUCTIONS: dict[str, Any] = {"min": min, "max": max, "sum": sum}
_TORCH_REDUCTIONS: dict[str, Any] = {name: getattr(torch, name) for name in ("min", "max", "sum", "mean")}
_LIST_READS = ("__len__", "__iter__", "__getitem__", "__contains__", "__reversed__", "clear", "pop", "copy", "count")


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
        has_metric_obstacle: Whether that obstacle is the input of a torchmetrics object.
        reads: The list attributes of the module that were read, and not only appended to.
        buffers: For a forward pass, the batch's writes to buffers, which `BatchBuffers` applies.
    """

    def __init__(self) -> None:
        self._events: list[Encoded] = []
        self.obstacle = ""
        self.has_metric_obstacle = False
        self.reads: set[str] = set()
        self.buffers: dict[str, Any] = {}

    def add(self, name: str, *event: Any) -> None:
        """Record one side effect of a batch, such as a `self.log` call, for other groups to repeat.

        If it can't be serialized or is too large, `name` describes it as the obstacle.
        """
        with suppress(UnsupportedValue):
            encoded = encode(event)
            if sum(t.nbytes for t in encoded.tensors) <= MAX_BYTES:
                self._events.append(encoded)
                return
        self.add_obstacle(name, is_metric_input=event[0] == "metric")

    def add_obstacle(self, name: str, is_metric_input: bool = False) -> None:
        """Note an effect that can't be replayed, so that every group has to run the batch itself."""
        if not self.obstacle:
            self.obstacle, self.has_metric_obstacle = name, is_metric_input

    def side_values(self) -> dict[str, Any]:
        """Return the recorded side effects as a dict that is sent to other groups for `BatchEffects.replay`."""
        events = join([] if self.obstacle else self._events)
        return {
            "events": tuple(events),
            "obstacle": self.obstacle,
            "reads": sorted(self.reads),
            "buffers": self.buffers,
        }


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
    def record(self, batch: Any, is_first: bool) -> Iterator[Recording]:
        """Context manager that records the side effects of a forward or backward pass, for replay on every group.

        Calls of `self.log` are recorded without being executed. The caller must undo the other effects.

        Args:
            batch: The batch from which Lightning infers the batch size.
            is_first: Whether this is the step's first batch, so that the attributes have their true values.
        """
        recording, before = Recording(), self._attributes.snapshot()
        with self.recording_calls(recording, batch, find_metrics(before), is_first), ExitStack() as stack:
            if not is_first:
                stack.enter_context(_watching_lists(self._trainer.lightning_module, recording.reads))
            yield recording
        for path, action, value in batch_changes(before):
            if is_first or action == "append":
                recording.add(describe(path), path, action, value)
            else:
                recording.add_obstacle(describe(path))

    @contextmanager
    def recording_calls(
        self, recording: CallRecorder, batch: Any, metrics: list[tuple[Path, Any]], is_first: bool
    ) -> Iterator[None]:
        """Context manager that records only the calls of `self.log` and of some metrics; see `record`."""
        connector = self._trainer._logger_connector
        with ExitStack() as stack:
            stack.callback(setattr, connector, "_current_fx", connector._current_fx)
            stack.enter_context(replaced(self._results, "log", self._log_recorder(recording, batch, metrics)))
            active: list[Path] = []
            for path, metric in metrics:
                for method in ("forward", "update", "reset", "compute"):
                    recorder = _metric_recorder(recording, path, method, getattr(metric, method), active, is_first)
                    stack.enter_context(replaced(metric, method, recorder))
            yield

    def _log_recorder(
        self, recording: CallRecorder, batch: Any, metrics: list[tuple[Path, Any]]
    ) -> Callable[..., None]:
        def log(hook: str, name: str, value: Any, *, sync_dist_fn: Any, **options: Any) -> None:
            reduction = options.pop("reduce_fx")
            for prefix, functions in (("", _TORCH_REDUCTIONS), ("builtin ", BUILTIN_REDUCTIONS)):
                reduction = next((prefix + key for key, f in functions.items() if f is reduction), reduction)
            path = None
            if not isinstance(value, Tensor):
                path, value = next(((p, None) for p, metric in metrics if metric is value), (None, value))
            elif options["batch_size"] is None and options["on_epoch"] and str(reduction).lower() in ("mean", "avg"):
                options["batch_size"] = self._batch_size_of(batch)
            recording.add(f"self.log({name!r})", "log", hook, name, value, path, reduction, options)

        return log

    def obstacle(self, recorded: Mapping[str, Any], start: Snapshot) -> str:
        """Return the name of what prevents replaying a batch's recorded side effects, or an empty string.

        `start` is the attribute snapshot from which the batch was computed.
        """
        if recorded["obstacle"] or not recorded["reads"]:
            return recorded["obstacle"]
        changed = {path[:2] for path, *_ in batch_changes(start)}
        return next((f"module.{name}" for name in recorded["reads"] if ("module", name) in changed), "")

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


def find_metrics(snapshot: Snapshot) -> list[tuple[Path, Any]]:
    """Return the torchmetrics objects in a snapshot, each with its path."""
    entries = (entry for entry in snapshot.entries.values() if isinstance(entry.value, METRICS))
    return [(tuple(owner.key for owner in entry.owners), entry.value) for entry in entries]


def _metric_recorder(
    recording: CallRecorder, path: Path, method: str, original: Callable[..., Any], active: list[Path], is_first: bool
) -> Callable[..., Any]:
    """Wrap a torchmetrics method so that its calls are recorded, except those made from within a metric."""

    def call(*args: Any, **kwargs: Any) -> Any:
        if not active and method == "compute" and not is_first:  # the result depends on the preceding batches
            recording.add_obstacle(f"{describe(path)}.compute()")
        elif not active:
            recording.add(f"the input of {describe(path)}", "metric", path, method, args, kwargs)
        active.append(path)
        try:
            return original(*args, **kwargs)
        finally:
            active.pop()

    return call


class _WatchedList(list[Any]):
    """A list that notes whether Python code has read it."""

    was_read = False


def _noting_read(method: Callable[..., Any]) -> Callable[..., Any]:
    def read(self: _WatchedList, *args: Any) -> Any:
        self.was_read = True
        return method(self, *args)

    return read


for _name in _LIST_READS:
    setattr(_WatchedList, _name, _noting_read(getattr(list, _name)))


@contextmanager
def _watching_lists(module: Any, reads: set[str]) -> Iterator[None]:
    """Add to `reads` the names of the module's list attributes that a block reads or replaces."""
    members = vars(module)
    lists = {name: (value, _WatchedList(value)) for name, value in members.items() if type(value) is list}
    members.update({name: watched for name, (_, watched) in lists.items()})
    try:
        yield
    finally:
        for name, (original, watched) in lists.items():
            if watched.was_read or members.get(name) is not watched:
                reads.add(name)
            if members.get(name) is watched:
                members[name] = original
                original[:] = watched
