"""Pieces that travel while their group computes its next microbatches, and wait in the receivers' host memory.

In a step with split shares, the plan lists the *transfers* that precede the all-reduce's opening. In each, some groups
send one piece or term, of which every peer gets the part that it will add. A group starts a transfer as soon as it has
what it sends in that one and in all before it, and waits for none until it has computed its last microbatch.

The messages have no stamp. The opening follows them on the same connections, and shows that all groups have one plan.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from outlast.core.gradients.exchange.interface import Exchange, Wait
from outlast.core.gradients.exchange.microbatch_stats import IncompleteStepError
from outlast.core.gradients.float.shares import Transfer
from outlast.core.gradients.float.terms import Chunk, ChunkLayout, Term
from outlast.core.gradients.numerics.number_formats import NumberFormat


@dataclass(frozen=True)
class ReceivedPiece:
    """This group's part of a peer's piece or term.

    Attributes:
        parts: The part of each chunk in host memory, as it has travelled.
        skipped: See `Term.skipped`.
    """

    parts: Mapping[Chunk, Tensor]
    skipped: frozenset[int] = frozenset()

    def read(self, chunk: Chunk, number_format: NumberFormat, part: range, elements: range) -> Tensor:
        """Return the encoding of some of the elements in this group's `part` of a chunk."""
        start = number_format.encoded_length(elements.start - part.start)
        encoding = self.parts[chunk].narrow(0, start, number_format.encoded_length(len(elements)))
        if not self.skipped:
            return encoding
        return torch.cat(chunk.negate(chunk.split(encoding, elements), elements, self.skipped))


class EarlyPieces:
    """The transfers of one attempt at a step. The senders keep their pieces, so a failed attempt loses none.

    Args:
        exchange: The collectives between the groups. Only waiting for a swap may fail, and not starting it.
        transfers: What all groups have planned.
        layout: The chunks.
        term_size: The number of microbatches in a complete term.
    """

    def __init__(self, exchange: Exchange, transfers: Sequence[Transfer], layout: ChunkLayout, term_size: int) -> None:
        self._exchange = exchange
        self._layout = layout
        self._term_size = term_size
        self._remaining = deque(transfers)
        self._waits = deque[Wait]()
        self._sent = list[Term]()
        self._received = dict[int, ReceivedPiece]()

    def send(self, terms: Sequence[Term]) -> None:
        """Start the transfers that are possible, given the terms and pieces that this group has in host memory."""
        while self._remaining:
            own = None
            if slots := self._remaining[0].get(self._exchange.rank):
                own = next((term for term in terms if term.slots == list(slots)), None)
                if own is None:
                    return
                self._sent.append(own)
            self._start(self._remaining.popleft(), own)

    def finish(self, terms: Sequence[Term]) -> dict[int, ReceivedPiece]:
        """Wait for the transfers. Return all pieces by their first microbatches; this group's own have no parts.

        Raises:
            IncompleteStepError: This group's final `terms` don't include all that the plan has it send, or has sent.
        """
        if self._remaining or not set(map(id, terms)).issuperset(map(id, self._sent)):
            raise IncompleteStepError("the all-reduce is incomplete: this group's pieces differ from those it has sent")
        while self._waits:
            self._waits.popleft()()
        return self._received

    def _start(self, transfer: Transfer, own: Term | None) -> None:
        rank = self._exchange.rank
        size = self._exchange.size
        nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
        received = {sender: dict[Chunk, Tensor]() for sender in transfer}
        for chunk in self._layout.own:
            parts = chunk.parts(size)
            give = self._encode(own, chunk, parts) if own else [nothing] * size
            take = [nothing] * size
            for sender in transfer.keys() - {rank}:
                number_format = chunk.format_for(is_piece=len(transfer[sender]) < self._term_size)
                length = number_format.encoded_length(len(parts[rank]))
                take[sender] = received[sender][chunk] = torch.empty(length, dtype=number_format.dtype, device="cpu")
            self._waits.append(self._exchange.swap(give, take))
        for sender, slots in transfer.items():
            self._received[slots.start] = ReceivedPiece(received[sender])

    def _encode(self, term: Term, chunk: Chunk, parts: Sequence[range]) -> Sequence[Tensor]:
        """Return each group's part of a chunk in host memory. Only a rounded term is copied."""
        assert term.stored is not None
        if term.piece or not chunk.is_rounded:
            return term.stored[chunk].split([len(part) for part in parts])
        encoding = chunk.format.encode(term.read(chunk, self._layout.device)).cpu()
        return encoding.split([chunk.format.encoded_length(len(part)) for part in parts])
