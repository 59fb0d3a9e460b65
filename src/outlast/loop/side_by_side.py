"""Sums of a group whose ranks compute units side by side, each one of its own.

Our trainer's ranks share each unit, and `Sums` is made for that. The units of a script are one rank's each, so their
bits don't depend on how many ranks a group has. What the ranks have is put together once all are done with theirs
(`join`); from then on each rank holds its part of the group's sums, which it exchanges with the same rank of others.
"""

import math
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard

from outlast.errors import ConfigError
from outlast.loop.grid import RANGE_BITS, scalable
from outlast.loop.sums import ExactSums, Exchange, Sums, Totals, make_sums
from outlast.ranks import Ranks
from outlast.ranks.collectives import DirectReduceScatter, OnGrid, Swap
from outlast.ranks.layout import add_gradients, local


class SideBySide:
    """What both kinds have alike. See `Sums` for what isn't said here.

    Args:
        own: of this rank: units that it has computed since all were put together.
        group: this rank's part of what the group holds.
        ranks: of the group.
        joined: called whenever all ranks put together what they have.
    """

    def __init__(self, own: Sums, group: Sums, ranks: Ranks, joined: Callable[[], None]) -> None:
        self.own, self.group, self.ranks, self._joined = own, group, ranks, joined
        self.scale, self.grad = group.scale, group.grad

    def mine(self, units: Sequence[int]) -> Sequence[int]:
        """Of the group's units, this rank's."""
        return units[self.ranks.rank :: self.ranks.size]

    def join(self) -> None:
        """All ranks are done with their units: have them in the sums of the group."""
        self._joined()
        self.own.join()
        ledger = self.own.ledger.clone()
        self.ranks.sum_(ledger)
        if ledger.any():
            self._add_up()
            self.group.ledger += ledger
        self.own.clear()

    def _add_up(self) -> None:
        """Put the gradients together."""

    def settle(self, exchange: Exchange | None = None, seal: int = 0, units: int | None = None) -> Totals:
        """Of what was put together. `spread` comes before `hand_out`."""
        return self.group.settle(exchange, seal, units)

    def drop(self) -> None:
        """Forget the gradients of a unit."""
        self.own.drop()

    def clear(self) -> None:
        """Forget all units."""
        self.own.clear()
        self.group.clear()


class Whole(SideBySide):
    """Each rank has the whole model."""

    def __init__(
        self,
        kind: str,
        params: Sequence[Tensor],
        units: int,
        unit_tokens: int,
        ranks: Ranks,
        joined: Callable[[], None],
    ) -> None:
        own = make_sums(kind, params, units, unit_tokens)
        part = torch.empty_like(self._parts(own.grad, ranks)[ranks.rank])
        super().__init__(own, make_sums(kind, [part], units, unit_tokens), ranks, joined)
        self.add, self.hand_out, self.means = own.add, own.hand_out, own.means

    @staticmethod
    def _parts(flat: Tensor, ranks: Ranks) -> list[Tensor]:
        """The part of each rank; the first is never shorter than another."""
        return list(flat.tensor_split(ranks.size))

    def _add_up(self) -> None:
        """In pieces, so that there is never room for a whole model more."""
        parts, total = self._parts(self.own.begin(), self.ranks), self.group.begin()
        for lo in range(0, len(parts[0]), self.own.piece):
            give = [part[lo : lo + self.own.piece] for part in parts]
            mine = give[self.ranks.rank]
            take = [torch.empty_like(mine) for _ in give]
            take[self.ranks.rank] = mine
            Swap(give, take, _all_ranks()).wait()
            for part in take:
                total[lo : lo + self.own.piece].add_(part)

    def spread(self) -> None:
        """Give each rank the whole gradient, of which it has settled its part."""
        parts = self._parts(self.own.grad, self.ranks)
        parts[self.ranks.rank].copy_(self.grad)
        Swap([parts[self.ranks.rank]] * len(parts), parts, _all_ranks()).wait()


class Sharded(SideBySide):
    """FSDP2 cuts the model: each backward gives every rank its part of all ranks' gradients, in integers if exact.

    All ranks run each forward and backward together. So who has no unit left computes another's, for nothing.
    A parameter that isn't cut has the gradient of this rank's own units, which are put together once a step.
    """

    def __init__(
        self,
        kind: str,
        model: nn.Module,
        units: int,
        unit_tokens: int,
        ranks: Ranks,
        joined: Callable[[], None],
    ) -> None:
        params = [p for p in model.parameters() if p.requires_grad]
        whole = [p for p in params if not isinstance(p, DTensor)] or [torch.zeros(0, device=ranks.device)]
        own = make_sums(kind, whole, units, unit_tokens)
        super().__init__(own, make_sums(kind, params, units, unit_tokens), ranks, joined)
        self.hand_out, self.means = self.group.hand_out, self.group.means
        self._spoilt = torch.zeros((), dtype=torch.bool, device=ranks.device)
        self._grid = None
        if isinstance(self.group, ExactSums):
            self._bits = self.group.bits
            self._grid = OnGrid(self._on_grid, 2.0**-self._bits)
        add_gradients(model, ranks, self._grid or DirectReduceScatter())

    def _on_grid(self, grad: Tensor) -> Tensor:
        """As `ExactSums` puts it there. What doesn't fit flags the unit, and counts as nothing.

        It is called in the midst of a backward: a GPU isn't waited for.
        """
        fits = grad.abs().max() <= 2.0**RANGE_BITS  # not so with NaN
        self._spoilt |= ~fits
        whole = grad if grad.is_cpu and fits else grad.where(fits, 0.0)
        return (scalable(whole) * 2.0**self._bits).round_().long()

    def mine(self, units: Sequence[int]) -> Sequence[int]:
        """`~unit`: another rank's, which this one computes for nothing."""
        idle = self.ranks.rank >= len(units) % self.ranks.size > 0
        return [*super().mine(units), *(~unit for unit in units[:idle])]

    def add(self, unit: int, loss_sum: Tensor, tokens: int, data: int = 0) -> tuple[int, int]:
        """As `Sums.add`; every rank takes its part of what all have computed."""
        for into, p in zip(self.group.split(self.group.begin()), self.group.params, strict=True):
            if isinstance(p.grad, DTensor):
                grad = local(p.grad)
                into.add_((self._grid.sum_of(grad) if self._grid else grad).reshape(-1))
        loss_sum = loss_sum.to(self._spoilt.device).masked_fill(self._spoilt, math.nan)
        counted = self.own.add(unit, loss_sum, tokens, data) if unit >= 0 else (0, 0)
        self.drop()
        return counted

    def _add_up(self) -> None:
        """Each rank gets the whole sums of what isn't cut."""
        if not self.own.size:
            return
        self.ranks.sum_(total := self.own.begin())
        into = self.group.split(self.group.begin())
        places = [place for place, p in zip(into, self.group.params, strict=True) if not isinstance(p, DTensor)]
        for place, part in zip(places, self.own.split(total), strict=True):
            place.add_(part)

    def spread(self) -> None:
        """Each rank has its part, and needs no more."""

    def drop(self) -> None:
        """Forget the gradients of a unit."""
        self.group.drop()
        self._spoilt.zero_()
        if self._grid:
            self._grid.forget()


def sums_of(
    kind: str, model: nn.Module, units: int, unit_tokens: int, ranks: Ranks, joined: Callable[[], None]
) -> Sums | Whole | Sharded:
    """`training.accumulation` -> the sums of a script's model, as it lies on the ranks.

    Raises:
        ConfigError: it lies there in a way that we don't know.
    """
    params = {name: p for name, p in model.named_parameters() if p.requires_grad}
    if ranks.size == 1:
        return make_sums(kind, list(params.values()), units, unit_tokens)
    if not is_sharded(model):
        return Whole(kind, list(params.values()), units, unit_tokens, ranks, joined)
    for name, p in model.named_parameters():
        if not isinstance(p, DTensor):
            continue
        if p.device_mesh.size() != ranks.size or tuple(p.placements) != (Shard(0),):
            raise ConfigError(
                f"{name} lies as {p.placements} on {p.device_mesh.size()} ranks: expected it in rows, as "
                f"fully_shard(model) has it, on all {ranks.size} ranks of the group"
            )
    return Sharded(kind, model, units, unit_tokens, ranks, joined)


def is_sharded(model: nn.Module) -> bool:
    """Whether any of its parameters is cut among ranks."""
    return any(isinstance(p, DTensor) for p in model.parameters())


def _all_ranks() -> dist.ProcessGroup:
    """torch's default group, which carries tensors from where they are."""
    group = dist.group.WORLD
    assert group is not None
    return group
