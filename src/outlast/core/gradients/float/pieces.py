"""Shares that several groups compute, with the same result as one group.

A *piece* is either a share's first microbatches, which autograd adds in `p.grad`, or one later microbatch, computed
from empty gradients on any group. The all-reduce adds a share's pieces in their order and in the gradient's dtype, as
autograd would have. That gives the same bits if each later piece adds to a `p.grad` at most once and doesn't use it;
`running_share.LaterPiece` watches for that.

The groups first exchange a description of each piece, from which all derive the same `SharePlan`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import compress, count

import numpy as np
import torch
from torch import Tensor

from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.float.factors import rescaling


class Obstacle(Enum):
    """A reason why a share's pieces may not add up to autograd's sum. Each value is a clause for a message."""

    NONE = ""
    ADDS_TWICE = "a microbatch adds to one gradient twice, as with two backward passes"
    USES_GRADIENT = "a microbatch uses p.grad"
    CHANGES_WEIGHT = "a microbatch changes its weight or loss scale while it runs"
    UNUSUAL_GRADIENT = "a gradient is sparse or complex, or has another dtype than its parameter"


class CannotSplitError(Exception):
    """Raised by the all-reduce on all groups if a piece has an `Obstacle`. They must compute whole shares instead."""


@dataclass(frozen=True)
class Piece:
    """What the all-reduce needs to know about a piece, besides its gradients.

    Attributes:
        has_gradient: For each parameter, whether the piece has a gradient.
        factor: The factor of those gradients; see `factors.py`.
        announced_factor: The factor that a later piece had announced before its backward pass, or 0 if none.
        obstacle: Why the piece can't be used.
    """

    has_gradient: tuple[bool, ...]
    factor: float
    announced_factor: float = 0.0
    obstacle: Obstacle = Obstacle.NONE


@dataclass(frozen=True)
class SharePlan:
    """How the pieces of one share are added.

    Attributes:
        multipliers: For each later piece, what the sum so far is multiplied by before the piece is added.
        factor: The factor of the complete sum.
        skipped: For each piece, the parameters for which only other pieces have a gradient.
    """

    multipliers: tuple[float, ...]
    factor: float
    skipped: tuple[frozenset[int], ...]


def plan_share(pieces: Sequence[Piece]) -> SharePlan | None:
    """Return the plan that reproduces what `running_share.AutogradAddition` does with the same microbatches.

    The result is None where that reports a late factor: the groups must then add all microbatches separately.
    """
    factor = pieces[0].factor
    multipliers = list[float]()
    for piece in pieces[1:]:
        multipliers.append(rescaling(factor, piece.announced_factor))
        if piece.announced_factor:
            factor = piece.factor
        elif any(piece.has_gradient) and rescaling(factor, piece.factor) != 1:
            return None
        else:
            factor = factor or piece.factor
    in_pieces = [frozenset(compress(count(), piece.has_gradient)) for piece in pieces]
    in_share = frozenset[int]().union(*in_pieces)
    return SharePlan(tuple(multipliers), factor, tuple(in_share - in_piece for in_piece in in_pieces))


def add_piece(total: Tensor, multiplier: float, part: Tensor) -> Tensor:
    """Return the sum of some elements of a share so far and of its next piece, rounded as by autograd."""
    return (total if multiplier == 1 else total * multiplier) + part


def gather_pieces(exchange: Exchange, own: dict[int, Piece], slots: Sequence[int], num_params: int) -> dict[int, Piece]:
    """Return the pieces of all groups. They all call this together.

    Args:
        exchange: The collectives between the groups.
        own: This group's pieces, by their first microbatch.
        slots: The first microbatch of every group's pieces.
        num_params: The number of trainable parameters.
    """
    obstacles = list(Obstacle)
    num_fields = 3
    rows = np.zeros((len(slots), num_fields + -(-num_params // 64)), np.int64)  # one group fills each, so a sum gathers
    factors = rows[:, :2].view(np.float64)
    bits = rows[:, num_fields:].view(np.uint8)
    for row, slot in enumerate(slots):
        if piece := own.get(slot):
            factors[row] = piece.factor, piece.announced_factor
            rows[row, 2] = obstacles.index(piece.obstacle)
            packed = np.packbits(np.array(piece.has_gradient, bool))
            bits[row, : len(packed)] = packed
    exchange.add(torch.from_numpy(rows.reshape(-1)))
    has_gradient = np.unpackbits(bits, axis=1, count=num_params).astype(bool).tolist()
    pieces = dict[int, Piece]()
    for row, slot in enumerate(slots):
        factor, announced_factor = factors[row].tolist()
        pieces[slot] = Piece(tuple(has_gradient[row]), factor, announced_factor, obstacles[rows[row, 2]])
    return pieces
