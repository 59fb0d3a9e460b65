"""The loss of one microbatch, and the factor with which its gradients are added to the step's.

A step's gradient is a mean over all of its targets, but its microbatches may have different numbers of them. So the
accumulator needs the gradient of `loss * n * scale` from each, where `loss` is the mean over the microbatch's `n`
targets (its *weight*), and `scale` is the accumulator's loss scale. A script usually runs backward on something else.
The *factor* is what `p.grad` must be multiplied by to make up for that:

    The script calls                                   Backward runs on    Factor
    microbatch.backward(loss, n)                       loss                n * scale
    the same, on a mesh                                loss * n * scale    1
    backward(), then microbatch.count(loss, n, s)      loss * s            n * scale / s
    microbatch.scale, backward(), count(loss, n)       loss * n * scale    1
    only backward(); see `count_unreported`            loss * s            scale / s

Usually the factor is needed only when the microbatch ends. In two cases it must be known before a backward pass, which
is what `microbatch.expect` is for. A sharded model's gradients are accumulated during that pass. And if a microbatch
has several passes with different factors, `p.grad` must be converted to the new factor before more is added to it.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.core.parallel import Ranks
from outlast.core.parallel.devices import read_scalar_async
from outlast.core.parallel.mesh import TARGET_DIMS, ranks_of
from outlast.core.parallel.shards import full_tensor
from outlast.errors import UserError
from outlast.programs.api.state.gradients import GradientManager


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
        num_plain_parts: If the loss is that of plain `backward()` calls, the `weight` of a microbatch that skips
            nothing, and otherwise 0. That weight is 1, except on a mesh whose ranks have different targets.
        factor: The multiplier applied to each `p.grad` when it is accumulated. None until a backward pass is declared.
        backward_pass: Returns the context manager with which an integration encloses its only backward pass, after
            `expect`. It may accumulate the gradients meanwhile, and with `accumulate_in_backward` frees them.
    """

    def __init__(
        self, number: int, scale: float, scaling: Scaling, ranks: Ranks, gradients: GradientManager | None
    ) -> None:
        self._number = number
        self._scale = scale
        self._scaling = scaling
        self._ranks = ranks
        self._gradients = gradients
        self.total = 0.0
        self.weight = 0
        self.is_counted = False
        self.num_plain_parts = 0
        self.factor: float | None = None
        self.backward_pass: Callable[[], AbstractContextManager[None]] = nullcontext
        self._expected_weight: int | None = None
        """What `weight` will be once the backward pass that was declared last is counted."""
        self._uses_scale = False
        """Whether the script has read `microbatch.scale` in this microbatch."""
        self._is_closed = False
        self._scaled_weight = 0
        """The number of targets whose loss the script is assumed to have multiplied by `microbatch.scale`."""
        self._target_part = ranks.layout.index(*TARGET_DIMS) if ranks.layout else 0
        """Which part of the microbatch's targets this rank of a mesh has."""
        accumulator = gradients.accumulator if gradients else None
        self._sharded_accumulator = accumulator if accumulator and accumulator.scatters_in_backward else None
        """The accumulator of a sharded model, which must know the factor before the backward pass."""
        if self._sharded_accumulator:
            self._sharded_accumulator.factor = 1.0 if scale else 0.0

    @property
    def mean(self) -> float:
        """The mean loss over the targets."""
        return self.total / max(self.weight, 1)

    # Backward passes that outlast runs ---------------------------------------------------------------

    def backward(self, loss: Tensor, weight: int = 1) -> None:
        """Run the backward pass of a mean loss over `weight` targets, and count that loss."""
        self._check_call(weight)
        if self._ranks.layout:
            self._backward_on_mesh(loss, weight)
            return
        if not weight and not self._sharded_accumulator:  # sharded ranks must all run backward, even without targets
            self.count(0.0, weight)
            return
        fetched = read_scalar_async(self._read_loss(loss))  # before the backward, so that the copy overlaps with it
        self.expect(weight)
        loss.backward()
        if self._uses_scale:  # the script may run a manual backward pass next
            self._use_factor(1.0)
        self._add(fetched(), weight)

    def _backward_on_mesh(self, loss: Tensor, weight: int) -> None:
        """Weight the loss before the backward pass, which sums the gradients of ranks with different weights."""
        fetched = read_scalar_async(self._read_loss(loss))
        self._use_factor(1.0)
        self._expected_weight = self.weight + int(weight)
        with nullcontext() if self.is_counted else self.backward_pass():
            (loss * (int(weight) * self._scale)).backward()
        self._add(fetched(), weight)

    # Backward passes that the script runs ------------------------------------------------------------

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

    def expect(self, weight: int = 1, scale: float = 1.0) -> None:
        """Prepare for a backward pass on `scale` times a mean loss over `weight` targets."""
        self._check_call(weight, scale)
        self._use_factor(int(weight) * self._scale / scale)
        self._expected_weight = self.weight + int(weight)

    def count(self, loss: Tensor | float, weight: int = 1, scale: float | None = None) -> None:
        """Count a mean loss over `weight` targets. Its backward pass, if any, has run on `scale` times that loss."""
        self._check_call(weight, 1.0 if scale is None else scale)
        if weight and self._scale and self._has_run_backward(scale):
            factor = self._infer_factor(weight, scale)
            self._check_factor(factor, weight)
            self.factor = factor
        value = self._read_loss(loss) if isinstance(loss, Tensor) else loss
        self._add(float(value) if weight else 0.0, weight)

    def _has_run_backward(self, scale: float | None) -> bool:
        """Return whether a loss that is being counted has had a backward pass. A sharded model must always run one."""
        if scale is not None or self._sharded_accumulator:
            return True
        return self._gradients is not None and self._gradients.accumulator.has_gradients()

    def _infer_factor(self, weight: int, scale: float | None) -> float:
        """Return the factor of a backward pass that the script has run. Without a `scale`, `Scaling` decides."""
        if scale is not None:
            return int(weight) * self._scale / scale
        if self._scaling.may_be_divided:
            raise UserError(
                "microbatch.count needs scale=, because accelerator.backward divides the loss: after that call, pass "
                "scale=1 / accelerator.gradient_accumulation_steps; after loss.backward(), pass scale=1.0"
            )
        if self._scaling.was_read:
            self._scaled_weight += int(weight)
            return 1.0
        self._scaling.was_unscaled = True
        return int(weight) * self._scale

    def _check_factor(self, factor: float, weight: int) -> None:
        """Raise `UserError` if a backward pass turns out to need another factor than the one with which it has run."""
        used = self._sharded_accumulator.factor if self._sharded_accumulator else self.factor
        if used is not None and not math.isclose(used, factor, rel_tol=1e-12):
            why = "the model is sharded" if self._sharded_accumulator else "its backward passes have unequal weights"
            raise UserError(
                f"microbatch {self._number} needs its number of targets before backward runs, because {why}: call "
                f"microbatch.expect({weight}) before the backward, or use microbatch.backward(loss, {weight})"
            )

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
        found = float(self._read_loss(loss)) / scaler_scale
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
            self.count(sum(float(self._read_loss(loss)) for loss in losses) * multiplier, 1, scale)
            self.num_plain_parts = 1

    # The result --------------------------------------------------------------------------------------

    def expected_weighting(self, plain_scale: float) -> tuple[float, int | None] | None:
        """Return the `factor` and `weight` with which this microbatch should end, as far as they are known yet.

        They are needed to accumulate gradients while the backward pass still runs.

        Args:
            plain_scale: The `scale` with which a plain `loss.backward()` is counted.
        """
        if self.factor:
            return self.factor, self._expected_weight
        may_report = self.is_counted or self._scaling.reports_losses or self._scaling.was_read
        return (self._scale / plain_scale, 1) if self._scale and not may_report else None

    def expected_on_mesh(self, is_known: bool) -> tuple[float, int] | None:
        """Return `expected_weighting` for ranks that share this microbatch. They all call this together."""
        from outlast.programs.api.microbatches import mesh_reports  # only a mesh needs it

        report = mesh_reports.Report(self._target_part, 0.0, self._expected_weight or 0, self.factor)
        reports = self._ranks.all(report if is_known and self._expected_weight is not None else None)
        if not all(reports):
            return None
        _, weight, factor = mesh_reports.combine(reports, self._ranks.rank, self._number)
        return factor, weight

    def close(self) -> float:
        """End the microbatch, and return the factor with which its gradients are accumulated.

        The ranks of a mesh call this together. It completes their gradients, and moves `total` and `weight` to rank 0.

        Raises:
            UserError: No loss was counted.
        """
        if self._ranks.layout:
            self._combine_mesh_ranks()
        if not self.is_counted:
            raise UserError(
                f"microbatch {self._number} was skipped: call microbatch.backward(loss, num_targets) or "
                "loss.backward() in it; only a microbatch without gradients may be left with continue, and not with a "
                "sharded model"
            )
        self._is_closed = True
        return (self.factor or 0.0) if self._scale else 0.0

    def _combine_mesh_ranks(self) -> None:
        """Combine the losses that the ranks of a mesh have counted for their parts, and complete their gradients."""
        from outlast.programs.api.microbatches import mesh_reports

        report = mesh_reports.Report(self._target_part, self.total, self.weight, self.factor, self.num_plain_parts > 0)
        reports = self._ranks.all(report if self.is_counted else None)
        self.total, self.weight, self.factor = mesh_reports.combine(reports, self._ranks.rank, self._number)
        self.num_plain_parts = mesh_reports.count_plain_parts(reports)
        self.is_counted = True
        if self._gradients:
            self._gradients.complete_microbatch()

    # Helpers -----------------------------------------------------------------------------------------

    def _read_loss(self, loss: Tensor) -> Tensor:
        """Return a loss as a plain tensor without a graph.

        A DTensor's value covers the targets of all ranks of its mesh. Those ranks then report the same part of the
        targets, so that it is counted once.
        """
        if isinstance(loss, DTensor) and (layout := self._ranks.layout):
            self._target_part = min(layout.index(*TARGET_DIMS, rank=rank) for rank in ranks_of(loss.device_mesh))
        return full_tensor(loss.detach())

    def _add(self, loss: float, weight: int) -> None:
        self.total += loss * int(weight) if weight else 0.0
        self.weight += int(weight)
        self.is_counted = True

    def _check_call(self, weight: int, scale: float = 1.0) -> None:
        """Raise `UserError` if this microbatch has ended, or if the script has passed an invalid argument."""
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
        if self._sharded_accumulator:
            self._sharded_accumulator.expect(factor if self._scale else 0.0)
        if not factor:
            return
        if self._gradients:
            self._gradients.accumulator.change_factor(self.factor, factor)
        self.factor = factor
