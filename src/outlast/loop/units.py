"""What a script's loop gives out: steps, their units, and evaluations."""

import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from outlast.errors import UserError
from outlast.loop.own import OwnLoop
from outlast.loop.sums import LOSS_BITS
from outlast.ranks.devices import fetch
from outlast.ranks.layout import reshard


class Unit:
    """A part of a step: forward and backward, a pure function of its number and the weights.

    Attributes:
        number: of all units of the run, from 0.
        scale: what the backward of a summed loss is multiplied by, where a library runs it; then call `count`.
    """

    def __init__(self, number: int, scale: float) -> None:
        self.number, self.scale = number, scale
        self.loss, self.weight, self.counted = 0.0, 0, False

    def samples(self, count: int) -> range:
        """Numbers of this unit's samples, where each unit has so many."""
        return range(self.number * count, (self.number + 1) * count)

    def backward(self, loss: Tensor, weight: int = 1) -> None:
        """Of a mean loss, and of how many targets it is the mean. Several calls a unit add up."""
        if not weight:  # It is a mean of nothing.
            self.count(0.0, weight)
            return
        fetched = fetch(loss.detach())  # Before the backward, so that a GPU is busy with that while the host goes on.
        (loss * (weight * self.scale)).backward()
        self.count(fetched(), weight)

    def count(self, loss: Tensor | float, weight: int = 1) -> None:
        """The same where the backward has run elsewhere, on `loss * weight * unit.scale`."""
        if int(weight) != weight or weight < 0:
            raise UserError(
                f"unit.backward(loss, {weight!r}): expected the number of targets that the loss is the mean of"
            )
        self.loss += (float(loss.detach()) if isinstance(loss, Tensor) else loss) * int(weight) if weight else 0.0
        self.weight += int(weight)
        self.counted = True


class Step(int):
    """One update, and its number, from 1. Iterate over it for the units that fall to this group.

    Then each `param.grad` is the whole step's mean, with the same bits on all groups.

    Attributes:
        loss: mean over the step's targets; NaN until it is settled.
        norm: of the gradient.
        skipped: why the update does nothing, or None.
    """

    loss: float = math.nan
    norm: float = math.nan
    skipped: str | None = None
    settled: bool = False
    units: Iterator[Unit]
    grads: Sequence[Tensor] = ()

    def __iter__(self) -> Iterator[Unit]:
        return self.units

    def clip(self, max_norm: float) -> float:
        """As torch's `clip_grad_norm_`, and to the same bits where the model is sharded, on any number of ranks.

        Returns:
            The norm before.
        """
        if self.norm > max_norm:
            for grad in self.grads:
                grad.mul_(max_norm / (self.norm + 1e-6))
        return self.norm

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        """Saved with other values it is its number."""
        return int, (int(self),)


class Evaluation:
    """Units without an update. The model is in `eval` mode, and no gradients are made.

    Iterate over it for this group's units, and call `unit.count(loss, targets)`. The sum is exact, and if a group dies
    the others compute its units. So the loss has the same bits on all groups, however many there are.

    Args:
        own: whose model it is.
        units: of the evaluation.
        seed: of the chance in a unit, by its number; -1 for what follows.
        shared: all groups come here in the same step.

    Attributes:
        loss: mean over the targets of all units; NaN until the loop has ended.
    """

    def __init__(self, own: OwnLoop, units: int, seed: Callable[[int], None], shared: bool) -> None:
        if units < 1:
            raise UserError(f"run.evaluation({units}): expected at least 1 unit")
        self.loss, self._own, self._units, self._seed, self._shared = math.nan, own, units, seed, shared

    def __iter__(self) -> Iterator[Unit]:
        own, company = self._own, self._own.company
        if own.known:  # others have made this step before
            self.loss = own.known.pop(0)
        else:
            all_units = range(self._units)
            place, groups = company.place if self._shared else (0, 1)
            ledger = yield from self._computed(all_units[place::groups])
            if groups > 1:
                whole = ledger.clone()
                if company.add(whole, len(all_units[::groups])) and whole[: self._units].eq(1).all():
                    ledger = whole
                else:  # someone has gone
                    ledger += yield from self._computed([u for u in all_units if u % groups != place])
            loss, weight, bad = ledger[self._units :].tolist()
            self.loss = math.nan if bad or not weight else loss / 2.0**LOSS_BITS / weight
        self._seed(-1)
        own.evaluated.append(self.loss)
        told = self.loss if math.isfinite(self.loss) else None
        own.events.emit("validation", step=own.step + 1, loss=told, samples=self._units)

    def _computed(self, units: Sequence[int]) -> Iterator[Unit]:
        """Have the script compute these. Returns how often each was, then loss (fixed point), targets, bad units."""
        own, ledger = self._own, torch.zeros(self._units + 3, dtype=torch.int64)
        training = [module for module in own.things.model.modules() if module.training]
        own.things.model.eval()
        try:
            for index in own.sums.mine(units):
                self._seed(max(index, ~index))
                unit = Unit(max(index, ~index), 0.0)
                with own.company.busy(), torch.no_grad():
                    yield unit
                if not unit.counted:
                    raise UserError(f"unit {unit.number} of an evaluation: expected unit.count(loss, targets)")
                if index >= 0:
                    good = math.isfinite(unit.loss)
                    ledger[index] += 1
                    ledger[self._units :] += torch.tensor(
                        [round(unit.loss * 2.0**LOSS_BITS) if good else 0, unit.weight, not good]
                    )
        finally:
            reshard(own.things.model)
            for module in training:
                module.training = True
        own.ranks.sum_(ledger)
        return ledger
