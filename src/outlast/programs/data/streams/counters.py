"""A trainer's counters as a stream saw them, so that a replay of the stream shows it the same values.

A dataset may read `global_step` when its pass begins, or for each batch. A restarted process replays the pass with a
later step, so the counters are recorded for each request of a batch, and set back while that request is repeated.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from outlast.utils.patching import assigned

Locations = Sequence[tuple[Any, str]]
"""The object and the attribute of each counter, which is an integer."""
MAX_STRETCHES = 256
"""A log ends once the counters have changed their pace this often, as they would if they followed no pattern."""
_locators = list[Callable[[], Locations]]()


@contextmanager
def recording_counters(locate: Callable[[], Locations]) -> Iterator[None]:
    """Context manager in which all streams record some counters. `locate` returns where those are now."""
    _locators.append(locate)
    try:
        yield
    finally:
        _locators.remove(locate)


class Stretch(NamedTuple):
    """Requests during which the counters advance evenly.

    Attributes:
        start: The number of the first request.
        values: The counters then.
        period: The number of requests after which they change, or 0 if they haven't yet.
        increments: By how much they change.
    """

    start: int
    values: Sequence[int]
    period: int = 0
    increments: Sequence[int] = ()

    def at(self, request: int) -> list[int]:
        """Return the counters at a request."""
        if not self.period:
            return [*self.values]
        num_changes = (request - self.start) // self.period
        return [value + num_changes * each for value, each in zip(self.values, self.increments, strict=True)]


class CounterLog(NamedTuple):
    """The counters at the first `length` requests of one pass over a stream."""

    length: int = 0
    stretches: tuple[Stretch, ...] = ()

    def at(self, request: int) -> list[int] | None:
        """Return the counters at a request, or None if they aren't known."""
        found = next((each for each in reversed(self.stretches) if each.start <= request < self.length), None)
        return found.at(request) if found else None

    def extended(self, request: int, values: list[int]) -> "CounterLog":
        """Return the log with a further request."""
        last = self.stretches[-1] if self.stretches else None
        if last and last.at(request) == values:
            return CounterLog(request + 1, self.stretches)
        if last and not last.period:
            increments = [new - old for old, new in zip(last.values, values, strict=True)]
            last = last._replace(period=request - last.start, increments=increments)
            return CounterLog(request + 1, (*self.stretches[:-1], last))
        if len(self.stretches) >= MAX_STRETCHES:
            return self
        return CounterLog(request + 1, (*self.stretches, Stretch(request, values)))


class StreamCounters:
    """The logs of one stream.

    Attributes:
        logs: The log of each epoch's pass.
    """

    def __init__(self) -> None:
        self.logs = dict[int, CounterLog]()
        self._loaded_epochs = set[int]()

    def load(self, rows: Sequence[Any]) -> None:
        """Replace the logs by those that `export` has returned."""
        self.logs = {epoch: CounterLog(length, tuple(Stretch(*row) for row in rest)) for epoch, length, rest in rows}
        self._loaded_epochs = set(self.logs)

    def export(self, epochs: Sequence[int]) -> list[Any]:
        """Return the logs of some epochs as plain values, and drop those of all earlier ones."""
        self.logs = {
            epoch: log for epoch, log in self.logs.items() if epoch in epochs or epoch > max(epochs, default=-1)
        }
        kept = ((epoch, log) for epoch, log in sorted(self.logs.items()) if epoch in epochs)
        return [[epoch, log.length, [*map(list, log.stretches)]] for epoch, log in kept]

    def restart(self, epoch: int) -> None:
        """Forget the requests of a pass whose batches weren't used, unless the run has trained on that epoch."""
        if epoch not in self._loaded_epochs:
            self.logs.pop(epoch, None)

    @contextmanager
    def requesting(self, epoch: int, request: int) -> Iterator[None]:
        """Context manager for the request of a batch, in which the counters are as they were the first time."""
        locations = _locators[-1]() if _locators else ()
        values = [getattr(owner, name) for owner, name in locations]
        log = self.logs.get(epoch, CounterLog())
        with ExitStack() as stack:
            if locations and request >= log.length:
                self.logs[epoch] = log.extended(request, values)
            elif locations and (recorded := log.at(request)) not in (None, values):
                for (owner, name), value in zip(locations, recorded or (), strict=True):
                    stack.enter_context(assigned(owner, name, value))
            yield
