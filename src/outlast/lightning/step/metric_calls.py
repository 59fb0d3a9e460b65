"""Records and replays the calls of torchmetrics objects that a batch makes out of turn.

A compiled step calls the recorder, which `torch.compile` must not trace. So a recorded call runs eagerly, as its replay
does.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric, MetricCollection

from outlast.core.gradients.numerics.rng import generator_states, global_generators
from outlast.programs.data.batch_contents import hash_batch, tensors_in
from outlast.programs.effects.compilation import run_eagerly
from outlast.programs.effects.obstacles import interrupt
from outlast.programs.effects.record import CALL_RESULT, Call, EffectRecord, Output, describe
from outlast.programs.effects.watch import Watch, watch_copies
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.snapshot import Path
from outlast.utils.patching import replaced

METRICS = (Metric, MetricCollection)
_METHODS = ("forward", "update", "reset", "compute")
_INTERNALS = {*_METHODS, "_defaults", "_reductions", "_persistent", "_update_signature"}
_RELATIVE_TOLERANCE, _ABSOLUTE_TOLERANCE = 1e-3, 1e-5
"""Far more than rounding, so that groups with different GPUs come to the same decision."""


def is_metric_state(metric: Any, name: str) -> bool:
    """Return whether an attribute of a metric is part of its state."""
    return name not in _INTERNALS


def watch_metrics(metrics: Iterable[Any]) -> Watch:
    """Watch the states of some metrics, without the networks with which they extract features."""

    def is_watched(metric: Any, name: str) -> bool:
        child = metric._modules.get(name)
        is_network = child is not None and not any(isinstance(part, METRICS) for part in child.modules())
        return is_metric_state(metric, name) and not is_network

    scope = Scope(filters={nn.Module: is_watched}, follows_code=False)
    return watch_copies(dict(enumerate(metrics)), scope)


class MetricRecorder:
    """Makes and records the calls of some metrics, except those from within a metric.

    Args:
        record: Receives the calls.
        metrics: The metrics, each with its path.
        is_first: Whether no batch precedes this one, so that the metrics have their true states.
        device_type: The type of the module's device.

    Attributes:
        reduced_values: The results that DDP would compute from all ranks' batches.
        has_results: Whether a call has returned something.
    """

    def __init__(
        self, record: EffectRecord, metrics: Sequence[tuple[Path, Any]], is_first: bool, device_type: str
    ) -> None:
        self._record = record
        self._metrics = metrics
        self._is_first = is_first
        self._device_type = device_type
        self._is_in_call = False
        self._undoing: ExitStack | None = None
        self.reduced_values: list[Tensor] = []
        self.has_results = False

    @contextmanager
    def installed(self, undoes: bool = False) -> Iterator[None]:
        """Context manager for the batch.

        Args:
            undoes: Whether the calls are undone afterwards, even if the batch is interrupted. It is then interrupted by
                a call that draws random numbers, because a replay would draw others.
        """
        with ExitStack() as stack:
            self._undoing = stack if undoes else None
            for path, metric in self._metrics:
                for method in _METHODS:
                    call = partial(self._call, path, metric, method, getattr(metric, method))
                    stack.enter_context(replaced(metric, method, call))
            yield

    @run_eagerly
    def _call(
        self, path: Path, metric: Any, method: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        if self._is_in_call:
            return original(*args, **kwargs)
        if method == "compute" and not self._is_first:  # the result depends on the preceding batches
            self._record.add_obstacle(f"{describe(path)}.compute()")
            interrupt(f"a batch calls {describe(path)}.compute()")
        is_cast = torch.is_autocast_enabled(self._device_type)
        dtype = torch.get_autocast_dtype(self._device_type) if is_cast else None
        self._record.add(f"the input of {describe(path)}", Call(path, method, args, kwargs, dtype))
        with replaced(self, "_is_in_call", True), self._undone_later(metric):
            result = original(*args, **kwargs)
        if result is not None:
            self.has_results = True
            self._record.add(f"the result of {describe(path)}", Output(CALL_RESULT, result))
        if method == "compute" or getattr(metric, "dist_sync_on_step", False):
            self.reduced_values += tensors_in(result)
        return result

    @contextmanager
    def _undone_later(self, metric: Any) -> Iterator[None]:
        if self._undoing is None:
            yield
            return
        self._undoing.callback(watch_metrics([metric]).undo)
        rng_hash = _hash_rngs()
        yield
        if _hash_rngs() != rng_hash:
            interrupt(f"{type(metric).__name__} draws random numbers")


def replay_call(metric: Any, call: Call, device_type: str) -> Any:
    """Repeat a recorded call, and return its result."""
    with torch.autocast(device_type, call.autocast_dtype) if call.autocast_dtype else nullcontext():
        return getattr(metric, call.method)(*call.args, **call.kwargs)


def is_same_result(recorded: Any, replayed: Any, allows_rounding: bool) -> bool:
    """Return whether a replayed call has returned what the recorded one did."""
    if hash_batch(recorded) == hash_batch(replayed):
        return True
    if not allows_rounding:
        return False
    try:
        torch.testing.assert_close(
            replayed, recorded, rtol=_RELATIVE_TOLERANCE, atol=_ABSOLUTE_TOLERANCE, equal_nan=True
        )
    except (AssertionError, TypeError):
        return False
    return True


def _hash_rngs() -> int:
    return hash_batch(generator_states(global_generators()))
