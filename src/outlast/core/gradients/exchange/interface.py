"""The interface through which an accumulator communicates with the other replica groups."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from outlast.core.gradients.exchange.link_meter import LinkMeter

Wait = Callable[[], None]


class Exchange(Protocol):
    """The collectives between all participants that hold partial sums of a step.

    Attributes:
        rank: This participant's index. All participants use the same numbering.
        size: The number of participants.
    """

    rank: int
    size: int

    def add(self, tensor: Tensor) -> None:
        """All-reduce a tensor in place, by summation."""
        ...

    def start_add(self, tensor: Tensor) -> Wait:
        """Start `add` for a CPU tensor, and return a function that waits for it. By default it is complete already."""
        self.add(tensor)
        return lambda: None

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Start sending `give[r]` to, and receiving `take[r]` from, every other participant `r`.

        The entries at this participant's own rank are ignored.

        Returns:
            A function that waits for the transfers. The tensors in `give` may be read until it returns.
        """
        ...


class LocalExchange(Exchange):
    """A no-op implementation of the `Exchange` collectives, for a replica group that has no peers."""

    rank = 0
    size = 1

    def add(self, tensor: Tensor) -> None:
        """Do nothing: the tensor already is the sum."""

    def swap(self, give: Sequence[Tensor], take: Sequence[Tensor]) -> Wait:
        """Do nothing: there is no peer to send to or receive from."""
        return lambda: None


@dataclass(frozen=True)
class AttemptInfo:
    """What the coordinator knows about the current attempt at a step, and the all-reduce needs.

    Attributes:
        expected_seal: The sum of the groups' seals if all rechecks pass. With any other sum, no gradient is sent.
        num_rollbacks: The number of rollbacks that this group knows of. It grows when a host is quarantined.
        seal: This group's seal, with which it opens during a backward pass. Such an attempt has no rechecks.
        meter: Receives the duration of the all-reduce of float terms.
        part_weights: The relative size of the part of those that each group adds. Empty if the parts are equal.
    """

    expected_seal: int | None = None
    num_rollbacks: int = 0
    seal: int = 0
    meter: LinkMeter | None = None
    part_weights: tuple[int, ...] = ()
