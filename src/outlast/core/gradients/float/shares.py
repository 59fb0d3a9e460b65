"""The fixed division of a step that makes float accumulation reproducible. Uses no tensor.

A *share* is the consecutive microbatches that one DDP rank would compute. The shares of a group's ranks form a *term*,
and the terms are added in their order, whichever groups have computed them.
"""

from collections.abc import Mapping
from dataclasses import dataclass

Transfer = Mapping[int, range]
"""One swap of early pieces: the index of each group that sends a piece or a term -> the microbatches of that one."""


@dataclass(frozen=True)
class Shares:
    """How a step's microbatches are divided. It is part of the training state.

    Attributes:
        terms: The number of terms in a step.
        per_term: The number of shares in a term: one for each rank, or one if the ranks compute together.
        size: The number of microbatches in a share.
    """

    terms: int
    per_term: int
    size: int

    @property
    def term_size(self) -> int:
        """The number of microbatches in a term."""
        return self.per_term * self.size

    @property
    def counts(self) -> list[int]:
        """The numbers of terms and of shares per term, as they are stored."""
        return [self.terms, self.per_term]


def divide(microbatches: int, shares: int, per_term: int) -> Shares | None:
    """Return the division of a step into this many shares, or None if they or the terms would be unequal."""
    if microbatches % shares or shares % per_term:
        return None
    return Shares(shares // per_term, per_term, microbatches // shares)
