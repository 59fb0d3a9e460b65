"""The `Exchange` for the swaps that a group starts between its microbatches; see `gradients/float/early_pieces.py`."""

from collections.abc import Callable, Sequence

from torch import Tensor

from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.replication.transport.errors import TransportError


class EarlyExchange(Exchange):
    """Defers a swap's error until the all-reduce waits for it, so that it doesn't interrupt the training loop.

    Args:
        exchange: The collectives between the groups.
        on_wait: Tells the watchdog that the wait for another swap begins.
    """

    def __init__(self, exchange: Exchange, on_wait: Callable[[], None]) -> None:
        self._exchange = exchange
        self._on_wait = on_wait
        self.rank = exchange.rank
        self.size = exchange.size

    def add(self, tensor: Tensor) -> None:
        self._exchange.add(tensor)

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        wait = None
        error = ""
        try:
            wait = self._exchange.swap(give, take)
        except TransportError as e:
            error = str(e)

        def finish() -> None:
            if wait is None:
                raise TransportError(error)
            self._on_wait()
            wait()

        return finish
