"""What a validation batch that is computed ahead does with torchmetrics objects."""

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch

from outlast.api.evaluation.obstacles import interrupt
from outlast.api.evaluation.records import BatchRecord
from outlast.data.batch_contents import hash_batch
from outlast.gradients.numerics.rng import generator_states, global_generators
from outlast.lightning.batch_snapshot import METRICS
from outlast.lightning.compilation import run_eagerly
from outlast.utils.patching import replaced


class CallRecord:
    """Adds a batch's calls to its record, each with the dtype of the autocast region in which it was made, or None.

    Args:
        record: The batch's record.
        device_type: The type of the module's device.
    """

    def __init__(self, record: BatchRecord, device_type: str) -> None:
        self._record, self._device_type = record, device_type

    def add(self, name: str, *event: Any) -> None:
        """Record a call; see `BatchRecord.add`."""
        is_cast = torch.is_autocast_enabled(self._device_type)
        self._record.add(name, torch.get_autocast_dtype(self._device_type) if is_cast else None, *event)

    def add_obstacle(self, name: str) -> None:
        """Interrupt a batch that makes a call whose result depends on earlier batches."""
        interrupt(f"a batch calls {name}")


class FrozenMetrics:
    """Keeps a batch from changing some metrics, because its calls of them are replayed when it is its turn."""

    def __init__(self, metrics: Sequence[Any]) -> None:
        self._metrics, self._is_in_call = metrics, False

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which each call of a metric works on an empty state, which is then discarded."""
        with ExitStack() as stack:
            for metric in self._metrics:
                for name in ("forward", "update", "reset"):
                    stack.enter_context(replaced(metric, name, partial(self._call, metric, getattr(metric, name))))
            yield

    @run_eagerly
    def _call(self, metric: Any, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._is_in_call:
            return method(*args, **kwargs)
        rng_hash = _hash_rngs()
        with replaced(self, "_is_in_call", True), _with_empty_state(metric):
            result = method(*args, **kwargs)
        if _hash_rngs() != rng_hash:  # a replay would draw other numbers
            interrupt(f"{type(metric).__name__} draws random numbers")
        return result


@contextmanager
def _with_empty_state(metric: Any) -> Iterator[None]:
    saved = [(vars(part), dict(vars(part))) for part in metric.modules() if isinstance(part, METRICS)]
    try:
        for members, _ in saved:
            members.update(copy.deepcopy(members.get("_defaults", {})))
            if "_groups" in members:  # a collection's first update merges them in place
                members["_groups"] = copy.deepcopy(members["_groups"])
        yield
    finally:
        for members, earlier in saved:
            members.clear()
            members.update(earlier)


def _hash_rngs() -> int:
    return hash_batch(generator_states(global_generators()))
