"""An in-process network for accumulators that all-reduce in threads."""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from outlast.core.gradients.exchange.interface import Wait


@dataclass
class FakeNetwork:
    """An in-process stand-in for a process group, which carries tensors between holders in threads.

    Args:
        size: The number of holders.
        corrupt: May modify a tensor in transit, given (holder, call, copy). The step counters are call 0.
        fails_at: The call that fails for every holder.
    """

    size: int
    corrupt: Callable[[int, int, Tensor], None] = lambda holder, call, copy: None
    fails_at: int = -1
    sent: dict[tuple[int, int, int], Tensor] = field(default_factory=dict)
    """(call, sender, receiver) -> tensor."""
    changed: threading.Condition = field(default_factory=threading.Condition)
    left: bool = False

    def exchange_of(self, holder: int) -> "FakeExchange":
        """Return one holder's `Exchange`."""
        return FakeExchange(self, holder, self.size)

    def send(self, call: int, holder: int, to: int, tensor: Tensor) -> None:
        """Send a copy of a tensor."""
        copy = tensor.clone()
        self.corrupt(holder, call, copy)
        with self.changed:
            self.sent[call, holder, to] = copy
            self.changed.notify_all()

    def receive(self, call: int, holder: int, to: int) -> Tensor:
        """Wait for a tensor, and return it."""
        with self.changed:
            assert self.changed.wait_for(lambda: (call, holder, to) in self.sent or self.left, 30)
            if (call, holder, to) not in self.sent:
                raise ConnectionError("a peer left")
        return self.sent[call, holder, to]

    def leave(self) -> None:
        """Disconnect, as the trainer does after an error, so that the other holders fail too."""
        with self.changed:
            self.left = True
            self.changed.notify_all()


@dataclass
class FakeExchange:
    """One holder's `Exchange` over a `FakeNetwork`."""

    network: FakeNetwork
    rank: int
    size: int
    calls: int = 0

    def add(self, tensor: Tensor) -> None:
        """All-reduce a tensor in place."""
        self.start_add(tensor)()

    def start_add(self, tensor: Tensor) -> Wait:
        """Start an all-reduce, whose result arrives only when it is waited for."""
        everyone = range(self.size)
        take = [torch.empty_like(tensor) for _ in everyone]
        receive = self.begin([tensor for _ in everyone], take, everyone)

        def wait() -> None:
            receive()
            tensor.copy_(torch.stack(take).sum(0, dtype=tensor.dtype))

        return wait

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Start an exchange with all other holders."""
        return self.begin(give, take, [r for r in range(self.size) if r != self.rank])

    def begin(self, give: Sequence[Tensor], take: Sequence[Tensor], others: Sequence[int]) -> Wait:
        """Send the tensors, and return a function that receives the replies."""
        call, self.calls = self.calls, self.calls + 1
        for r in others:
            self.network.send(call, self.rank, r, give[r])

        def wait() -> None:
            for r in others:
                received = self.network.receive(call, r, self.rank)
                assert received.shape == take[r].shape
                take[r].copy_(received)
                if call == self.network.fails_at:
                    take[r].fill_(77)  # what a broken connection leaves behind
                    raise ConnectionError("a peer died")

        return wait
