"""The loss of one microbatch, and the factor with which its gradients are added to the step's.

A script reports a loss in one of these ways. Each ends with a weight, which is the number of targets, and a factor.

- `microbatch.backward(loss, n)` runs the backward pass on the mean loss. On a mesh, it weights the loss first.
- `loss.backward()` and then `microbatch.count(loss, n)` does the same by hand. `microbatch.expect(n)` announces it.
- A script that reads `microbatch.scale` weights the loss itself, so the factor is 1. `check_scale` compares that
  assumption with a backward pass.
- `loss.backward()` or `accelerator.backward(loss)` alone reports nothing. `count_unreported` then counts the losses
  that were observed.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.api.gradients import GradientManager
from outlast.errors import UserError
from outlast.parallel import Ranks
from outlast.parallel.devices import read_scalar_async
from outlast.parallel.mesh import TARGET_DIMS, ranks_of
from outlast.parallel.shards import full_tensor


@dataclass
class Scaling:
    """Records how a script that calls `backward()` itself scales and reports its loss.

    A script that has read `microbatch.scale` is assumed to run backward on `loss * n * microbatch.scale`, where `n` is
    the number of targets. Any other script is assumed to run it on `loss`.

    Attributes:
        may_be_divided: Whether it has an Accelerator whose `backward` divides a loss by the number of microbatches.
        was_read: Whether it has read `microbatch.scale`.
        was_checked: Whether `MicrobatchLoss.check_scale` has examined one of its microbatches.
        was_unscaled: Whether it has counted a loss whose backward pass ran without that scale.
        reports_losses: Whether its microbatches call `backward` or `count`. None until one has a loss.
    """

    may_be_divided: bool = False
    was_read: bool = False
    was_checked: bool = False
    was_unscaled: bool = False
    reports_losses: bool | None = None


class MicrobatchLoss:
    """Adds up the losses that a script reports to one microbatch.

    Args:
        number: The microbatch's number, for error messages.
        scale: The accumulator's loss scale, or 0 if the gradient is discarded.
        scaling: How the script has reported its earlier losses.
        ranks: The ranks of this group.
        gradients: The trained parameters' gradients. None in an evaluation.

    Attributes:
        total: The sum of the losses, each multiplied by its number of targets.
        weight: The number of targets.
        is_counted: Whether a loss has been added, even one without targets.
        factor: The multiplier applied to each `p.grad` when it is accumulated. None until a backward pass is declared.
        backward_pass: Returns the context manager with which an integration encloses its only backward pass, after
            `expect`. It may accumulate the gradients meanwhile, and with `accumulate_in_backward` frees them.
    """

    def __init__(
        self, number: int, scale: float, scaling: Scaling, ranks: Ranks, gradients: GradientManager | None
    ) -> None:
        self._number, self._scale, self._scaling = number, scale, scaling
        self._ranks, self._gradients = ranks, gradients
        self.total, self.weight, self.is_counted = 0.0, 0, False
        self.factor: float | None = None
        self.backward_pass: Callable[[], AbstractContextManager[None]] = nullcontext
        self._expected_weight: int | None = None
        self._uses_scale = self._is_closed = False
        self._scaled_weight = 0
        """The number of targets whose loss the script is assumed to have multiplied by `microbatch.scale`."""
        self._part = ranks.layout.index(*TARGET_DIMS) if ranks.layout else 0
        """Which part of the microbatch's targets this rank of a mesh has."""
        self._sharded = gradients.accumulator if gradients and gradients.accumulator.scatters_in_backward else None
        """The accumulator of a sharded model, which must know the factor before the backward pass."""
        if self._sharded:
            self._sharded.factor = 1.0 if scale else 0.0

    @property
    def mean(self) -> float:
        """The mean loss over the targets."""
        return self.total / max(self.weight, 1)

    def begin_scaled_backward(self) -> float:
        """Prepare for a backward pass whose loss the script weights itself, and return the loss scale for that."""
        if self._scaling.was_unscaled:
            raise UserError(
                "this microbatch's loss is multiplied by microbatch.scale, but an earlier one's wasn't: expected the "
                "same for all; to mix them, call microbatch.count(loss, n, scale=1.0) after an unscaled backward"
            )
        self._scaling.was_read = self._uses_scale = True
        self._use_factor(1.0)
        return self._scale

    def backward(self, loss: Tensor, weight: int = 1) -> None:
        """See `Microbatch.backward`."""
        self._check(weight)
        if self._ranks.layout:
            self._backward_on_mesh(loss, weight)
            return
        if not weight and not self._sharded:  # sharded ranks must all run the backward, even without targets
            self.count(0.0, weight)
            return
        fetched = read_scalar_async(self._plain(loss))  # before the backward, so that the copy overlaps with it
        self.expect(weight)
        loss.backward()
        if self._uses_scale:  # the script may run a manual backward pass next
            self._use_factor(1.0)
        self._add(fetched(), weight)

    def _backward_on_mesh(self, loss: Tensor, weight: int) -> None:
        """Weight the loss before the backward pass, which sums the gradients of ranks with different weights."""
        fetched = read_scalar_async(self._plain(loss))
        self._use_factor(1.0)
        self._expected_weight = self.weight + int(weight)
        with nullcontext() if self.is_counted else self.backward_pass():
            (loss * (int(weight) * self._scale)).backward()
        self._add(fetched(), weight)

    def _plain(self, loss: Tensor) -> Tensor:
        """Return the value of a loss that may be a DTensor, whose targets are those of all ranks of its mesh."""
        if isinstance(loss, DTensor) and (layout := self._ranks.layout):
            self._part = min(layout.index(*TARGET_DIMS, rank=rank) for rank in ranks_of(loss.device_mesh))
        return full_tensor(loss.detach())

    def expect(self, weight: int = 1, scale: float = 1.0) -> None:
        """See `Microbatch.expect`."""
        self._check(weight, scale)
        self._use_factor(int(weight) * self._scale / scale)
        self._expected_weight = self.weight + int(weight)

    def expected_weighting(self, plain_scale: float) -> tuple[float, int | None] | None:
        """Return the `factor` and `weight` with which this microbatch should end, as far as they are known yet.

        `plain_scale` is the `scale` with which a plain `loss.backward()` is counted.
        """
        if self.factor:
            return self.factor, self._expected_weight
        may_report = self.is_counted or self._scaling.reports_losses or self._scaling.was_read
        return (self._scale / plain_scale, 1) if self._scale and not may_report else None

    def expected_on_mesh(self, is_known: bool) -> tuple[float, int] | None:
        """Return `expected_weighting` for ranks that share this microbatch. They all call this together."""
        from outlast.api import mesh_reports  # only a mesh needs it

        report = mesh_reports.Report(self._part, 0.0, self._expected_weight or 0, self.factor)
        reports = self._ranks.all(report if is_known and self._expected_weight is not None else None)
        if not all(reports):
            return None
        _, weight, factor = mesh_reports.combine(reports, self._ranks.rank, self._number)
        return factor, weight

    def count(self, loss: Tensor | float, weight: int = 1, scale: float | None = None) -> None:
        """See `Microbatch.count`."""
        self._check(weight, 1.0 if scale is None else scale)
        if weight and self._scale and (scale is not None or self._sharded or self._has_gradients()):
            self._record_factor(weight, scale)
        value = self._plain(loss) if isinstance(loss, Tensor) else loss
        self._add(float(value) if weight else 0.0, weight)

    def _has_gradients(self) -> bool:
        return self._gradients is not None and self._gradients.accumulator.has_gradients()

    def _record_factor(self, weight: int, scale: float | None) -> None:
        """Record the factor of a manual backward pass that has run, which must be the one that was expected."""
        if scale is None and self._scaling.may_be_divided:
            raise UserError(
                "microbatch.count needs scale=, because accelerator.backward divides the loss: after that call, pass "
                "scale=1 / accelerator.gradient_accumulation_steps; after loss.backward(), pass scale=1.0"
            )
        if scale is None and self._scaling.was_read:
            factor = 1.0
            self._scaled_weight += int(weight)
        else:
            self._scaling.was_unscaled |= scale is None
            factor = int(weight) * self._scale / (scale or 1.0)
        used = self._sharded.factor if self._sharded else self.factor
        if used is not None and not math.isclose(used, factor, rel_tol=1e-12):
            why = "the model is sharded" if self._sharded else "its backward passes have unequal weights"
            raise UserError(
                f"microbatch {self._number} needs its number of targets before backward runs, because {why}: call "
                f"microbatch.expect({weight}) before the backward, or use microbatch.backward(loss, {weight})"
            )
        self.factor = factor

    def check_scale(self, loss: Tensor, scaler_scale: float) -> str | None:
        """Return a warning if the script has read `microbatch.scale`, but doesn't seem to scale its loss by it.

        The comparison allows a factor of two, because a script may add a term that it doesn't count. It is made only
        once for each `Scaling`, because reading `loss` waits for the device.

        Args:
            loss: The tensor on which this microbatch has run its only backward pass.
            scaler_scale: The scale of the script's `GradScaler`, or 1.
        """
        expected = self.total * self._scale
        if self._scaling.was_checked or self._scaled_weight != self.weight or not expected:
            return None
        found = float(self._plain(loss)) / scaler_scale
        if not math.isfinite(found):
            return None
        self._scaling.was_checked = True
        if math.isclose(found, expected, rel_tol=0.5):
            return None
        return (
            f"warning: the script reads microbatch.scale, but microbatch {self._number} ran backward on "
            f"{found / expected:.3g} times the expected value. Unless it counts another loss on purpose, call "
            "(loss * n * microbatch.scale).backward() and then microbatch.count(loss, n), where n is the number of "
            "targets, or don't read microbatch.scale"
        )

    def count_unreported(self, losses: Sequence[Tensor], multiplier: float, scale: float) -> None:
        """Count the losses of plain `loss.backward()` calls, if the script has reported none to this microbatch.

        Args:
            losses: The losses, which are added up.
            multiplier: Converts their sum to this microbatch's term of the step's mean loss.
            scale: As for `count`.

        Raises:
            UserError: Only some of the script's microbatches report their loss.
        """
        has_loss = self.weight > 0 if self.is_counted else bool(losses)
        if not has_loss:
            return
        is_unlike_others = self._scaling.reports_losses not in (None, self.is_counted)
        if is_unlike_others or (self._scaling.was_read and not self.is_counted):
            action = "reported its loss" if self.is_counted else "only called loss.backward()"
            raise UserError(
                f"microbatch {self._number} {action}, unlike the rest of the script: call microbatch.backward or "
                "microbatch.count for every microbatch or for none"
            )
        self._scaling.reports_losses = self.is_counted
        if not self.is_counted:
            self.count(sum(float(self._plain(loss)) for loss in losses) * multiplier, 1, scale)

    def close(self) -> float:
        """End the microbatch, and return the factor with which its gradients are accumulated.

        The ranks of a mesh call this together. It completes their gradients, and moves `total` and `weight` to rank 0.

        Raises:
            UserError: No loss was counted.
        """
        if self._ranks.layout:
            from outlast.api import mesh_reports

            report = mesh_reports.Report(self._part, self.total, self.weight, self.factor) if self.is_counted else None
            self.total, self.weight, self.factor = mesh_reports.combine(
                self._ranks.all(report), self._ranks.rank, self._number
            )
            self.is_counted = True
            if self._gradients:
                self._gradients.complete_microbatch()
        if not self.is_counted:
            raise UserError(
                f"microbatch {self._number} was skipped: call microbatch.backward(loss, num_targets) or "
                "loss.backward() in it; only a microbatch without gradients may be left with continue, and not with a "
                "sharded model"
            )
        self._is_closed = True
        return (self.factor or 0.0) if self._scale else 0.0

    def _add(self, loss: float, weight: int) -> None:
        self.total += loss * int(weight) if weight else 0.0
        self.weight += int(weight)
        self.is_counted = True

    def _check(self, weight: int, scale: float = 1.0) -> None:
        if self._is_closed:
            raise UserError(
                f"microbatch {self._number} was used after its loop iteration ended: call its backward() or count() "
                "inside `for microbatch in step`"
            )
        if int(weight) != weight or weight < 0:
            raise UserError(
                f"microbatch.backward(loss, {weight!r}): expected a non-negative integer, the number of targets that "
                "the loss is averaged over"
            )
        if not 0 < scale < math.inf:
            raise UserError(
                f"microbatch.count(…, scale={scale!r}): expected the positive factor by which the loss was multiplied "
                "for backward"
            )

    def _use_factor(self, factor: float) -> None:
        """Set the factor of the next backward pass. A `p.grad` with another factor is rescaled, so that they add up."""
        if self._sharded:
            self._sharded.expect(factor if self._scale else 0.0)
        if not factor:
            return
        if self._gradients:
            self._gradients.accumulator.change_factor(self.factor, factor)
        self.factor = factor
