"""What DDP combines of its ranks' side effects: updates of torchmetrics objects, and values logged with `sync_dist`."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from outlast.lightning.ranks.ddp_ranks import is_synced, reduce_logged
from outlast.lightning.step.batch_effects import Recording
from outlast.programs.effects.compilation import run_eagerly
from outlast.programs.effects.record import Call, Effect
from outlast.programs.state.tracking.objects import resolve
from outlast.programs.state.tracking.snapshot import Path
from outlast.utils.patching import replaced


def synced_calls(recordings: Iterable[Recording]) -> list[Call]:
    """Return the calls of one rank that `SyncedEffects` combines with rank 0's.

    A logged value of None means that it is the same as rank 0's.
    """
    calls = list[Call]()
    for recording in recordings:
        for effect in recording.effects():
            match effect:
                case Call(path, "forward" | "update") if path:
                    calls.append(effect)
                case Call((), "log", (_, _, Tensor() as value), options) if is_synced(options):
                    is_shared = any(torch.equal(value, t.to(value).squeeze()) for t in recording.reduced_values)
                    calls.append(as_rank_zeros(effect) if is_shared else effect)
                case _:
                    pass
    return calls


def as_rank_zeros(log: Call) -> Call:
    """Return a call of `self.log` with the mark that its value is the same as rank 0's."""
    hook, name, _ = log.args
    return log._replace(args=(hook, name, None))


class SyncedEffects:
    """Combines the other ranks' effects with rank 0's. Each rank's nth call belongs to rank 0's nth.

    Args:
        results: Lightning's collection of the values that are logged in training.
        roots: The objects at which the metrics' paths begin.
        others: The `synced_calls` of each rank after the first. Other effects are ignored.
    """

    def __init__(self, results: Any, roots: Mapping[str, Any], others: Sequence[Sequence[Effect]]) -> None:
        self._results = results
        self._roots = roots
        self._log = results.log
        self._updates = defaultdict[Path, list[deque[Any]]](lambda: [deque() for _ in others])
        self._logged = defaultdict[tuple[str, str], list[deque[Any]]](lambda: [deque() for _ in others])
        self._is_updating = False
        for rank, effects in enumerate(others):
            for call in (effect for effect in effects if isinstance(effect, Call)):
                if call.path:
                    self._updates[call.path][rank].append((call.args, call.kwargs))
                else:
                    hook, name, value = call.args
                    self._logged[hook, name][rank].append((value, call.kwargs["batch_size"]))

    @contextmanager
    def merging(self) -> Iterator[None]:
        """Context manager for rank 0's batch, whose calls then cover all ranks."""
        with ExitStack() as stack:
            stack.enter_context(replaced(self._results, "log", self.log))
            for path, queues in self._updates.items():
                metric = resolve(self._roots, path)
                for name in ("forward", "update"):
                    stack.enter_context(
                        replaced(metric, name, partial(self._call, metric, getattr(metric, name), queues))
                    )
            yield
        self.update_metrics()

    def update_metrics(self) -> None:
        """Apply the other ranks' updates that no call of rank 0 has taken."""
        for path, queues in self._updates.items():
            while inputs := _pop_first(queues):
                _call_each(resolve(self._roots, path).update, inputs)

    @run_eagerly
    def log(self, hook: str, name: str, value: Any, **options: Any) -> None:
        """Log a value of rank 0, reduced with those of the other ranks if it has `sync_dist`."""
        found = _pop_first(self._logged[hook, name]) if isinstance(value, Tensor) and is_synced(options) else []
        if not found:
            self._log(hook, name, value, **options)
            return
        own = value.detach()
        logged = [(own, options["batch_size"] or found[0][1]), *((own if v is None else v, size) for v, size in found)]
        value, options["batch_size"] = reduce_logged(logged, options["reduce_fx"], options["on_epoch"])
        self._log(hook, name, value, **options)
        if options["on_step"] and options["on_epoch"]:  # only the epoch's mean is weighted by the batch sizes
            self._results[f"{hook}.{name}"]._forward_cache, _ = reduce_logged(logged, options["reduce_fx"], False)

    @run_eagerly
    def _call(
        self, metric: Any, method: Callable[..., Any], queues: list[deque[Any]], /, *args: Any, **kwargs: Any
    ) -> Any:
        if self._is_updating:  # a call from within a metric
            return method(*args, **kwargs)
        inputs = _pop_first(queues)
        update = metric.update
        with replaced(self, "_is_updating", True):
            if getattr(metric, "dist_sync_on_step", False) and method.__name__ == "forward":
                with replaced(metric, "update", lambda *_, **__: _call_each(update, [(args, kwargs), *inputs])):
                    return method(*args, **kwargs)
            _call_each(method, inputs)
            return method(*args, **kwargs)


def _pop_first(queues: Sequence[deque[Any]]) -> list[Any]:
    return [queue.popleft() for queue in queues if queue]


def _call_each(function: Callable[..., Any], inputs: Sequence[Any]) -> None:
    for args, kwargs in inputs:
        function(*args, **kwargs)
