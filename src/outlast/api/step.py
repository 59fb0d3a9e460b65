"""The objects that a custom loop iterates over: steps, their microbatches, and evaluations."""

import math
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from outlast.api.workload import CustomLoop
from outlast.data.batch_contents import hash_batch
from outlast.errors import UserError
from outlast.gradients.norms import norm_by_rows
from outlast.gradients.numerics.flat_gradients import scale_
from outlast.parallel import Ranks
from outlast.parallel.devices import read_scalar_async
from outlast.parallel.mesh import SAMPLE_DIMS, TARGET_DIMS, ranks_of
from outlast.parallel.shards import full_tensor, reshard
from outlast.state.tracking.objects import LoopNumber

T = TypeVar("T")
R = TypeVar("R")

MAX_EVALUATION_ITEMS = 256
"""A longer evaluation is divided among the groups in blocks of microbatches."""
BATCH = "outlast.batch"
"""The key of the side value that `Microbatch.report_batch` sets."""
OWN_MEAN = "outlast.own_mean"
"""The key of the side value that `Microbatch.report_own_mean` sets."""
_NUMERIC_LIBRARIES = ("matplotlib", "numpy", "pandas", "scipy", "seaborn")
"""These take any iterable for a sequence of numbers, and never run a loop over microbatches."""


class Scaling:
    """Records how a script that calls `backward()` itself scales and reports its loss.

    A script that has read `microbatch.scale` is assumed to run backward on `loss * n * microbatch.scale`, where `n` is
    the number of targets. Any other script is assumed to run it on `loss`.

    Attributes:
        reports_losses: Whether its microbatches call `backward` or `count`. None until one has a loss.
    """

    was_read = False
    was_unscaled = False
    reports_losses: bool | None = None


class Microbatch:
    """One microbatch of a step. Its loss and gradient must depend only on its number and the weights.

    Attributes:
        number: The microbatch's index among all microbatches of the run, from 0.
        values: Nested plain values and tensors that the script attaches. All groups receive them in `step.values`.
        is_repeat: Whether this is an additional computation of the microbatch, whose result is not reported.
        is_void: Whether its gradient is discarded, because it only keeps the ranks of a sharded model in step.
        factor: The multiplier applied to each `p.grad` when it is accumulated. None until a backward pass is declared.
        backward_pass: Returns the context manager with which an integration encloses its only backward pass, after
            `expect`. It may accumulate the gradients meanwhile, and with `accumulate_in_backward` frees them.
    """

    def __init__(
        self,
        number: int,
        scale: float,
        loop: CustomLoop | None = None,
        scaling: Scaling | None = None,
        is_repeat: bool = False,
        ranks: Ranks | None = None,
    ) -> None:
        self.number, self.is_repeat, self.is_void = number, is_repeat, not scale
        self.loss, self.weight, self.counted = 0.0, 0, False
        self.values: dict[str, Any] = {}
        self.records: dict[str, Any] = {}
        self.factor: float | None = None
        self.hashes_batch = False
        self.backward_pass: Callable[[], AbstractContextManager[None]] = nullcontext
        self._expected_weight: int | None = None
        self._is_inspected = bool(loop and loop.is_inspected)
        self._gradients = loop.gradients if loop else None
        self._scale, self._scaling = scale, scaling or Scaling()
        self._sharded = loop.accumulator if loop and loop.accumulator.scatters_in_backward else None
        self._is_scaled = self._is_closed = False
        self._ranks = ranks = ranks or (loop.engine.ranks if loop else Ranks())
        self._part = ranks.layout.index(*TARGET_DIMS) if ranks.layout else 0
        if self._sharded:
            self._sharded.factor = float(bool(scale))

    @property
    def scale(self) -> float:
        """The loss scale for a manual backward pass.

        Run backward on `loss * n * microbatch.scale`, where `n` is the number of targets, then call
        `microbatch.count(loss, n)`.
        """
        if self._scaling.was_unscaled:
            raise UserError(
                "this microbatch's loss is multiplied by microbatch.scale, but an earlier one's wasn't: expected the "
                "same for all; to mix them, call microbatch.count(loss, n, scale=1.0) after an unscaled backward"
            )
        self._scaling.was_read = self._is_scaled = True
        self._convert(1.0)
        return self._scale

    def samples(self, count: int) -> range:
        """Return the global indices of this microbatch's samples, if each microbatch has `count` of them.

        With a mesh, each data-parallel rank has `count` samples of its own, and these are this rank's.
        """
        layout = self._ranks.layout
        index = self.number * layout.size(*SAMPLE_DIMS) + layout.index(*SAMPLE_DIMS) if layout else self.number
        return range(index * count, (index + 1) * count)

    def backward(self, loss: Tensor, weight: int = 1) -> None:
        """Call `loss.backward()`, and add the loss to the step's weighted mean.

        The step's gradient and loss are the weighted means over all calls in all of its microbatches. So to train on a
        sum of losses, add them and call this once.

        Args:
            loss: A mean over targets.
            weight: How many targets. With a mesh, both are this rank's.
        """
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
        if self._is_scaled:  # The script may run another backward by that recipe.
            self._convert(1.0)
        self._add(fetched(), weight)

    def _backward_on_mesh(self, loss: Tensor, weight: int) -> None:
        """Weight the loss before the backward pass, which sums the gradients of ranks with different weights."""
        fetched = read_scalar_async(self._plain(loss))
        self._convert(1.0)
        self._expected_weight = self.weight + int(weight)
        with nullcontext() if self.counted else self.backward_pass():
            (loss * (int(weight) * self._scale)).backward()
        self._add(fetched(), weight)

    def _plain(self, loss: Tensor) -> Tensor:
        """Return the value of a loss that may be a DTensor, whose targets are those of all ranks of its mesh."""
        if isinstance(loss, DTensor) and (layout := self._ranks.layout):
            self._part = min(layout.index(*TARGET_DIMS, rank=rank) for rank in ranks_of(loss.device_mesh))
        return full_tensor(loss.detach())

    def expect(self, weight: int = 1, scale: float = 1.0) -> None:
        """Declare the `weight` and `scale` of a manual backward before it runs; pass the same to `count` afterwards.

        It is needed where the model is sharded, and between backward passes of one microbatch that differ in them.
        """
        self._check(weight, scale)
        self._convert(int(weight) * self._scale / scale)
        self._expected_weight = self.weight + int(weight)

    def expected_weighting(self, plain_scale: float) -> tuple[float, int | None] | None:
        """Return the `factor` and `weight` with which this microbatch should end, as far as they are known yet.

        `plain_scale` is the `scale` with which a plain `loss.backward()` is counted.
        """
        if self.factor:
            return self.factor, self._expected_weight
        is_plain = self._scale and not (self.counted or self._scaling.reports_losses or self._scaling.was_read)
        return (self._scale / plain_scale, 1) if is_plain else None

    def expected_on_mesh(self, is_known: bool) -> tuple[float, int] | None:
        """Return `expected_weighting` for ranks that share this microbatch. They all call this together."""
        from outlast.api import mesh_reports  # only a mesh needs it

        report = mesh_reports.Report(self._part, 0.0, self._expected_weight or 0, self.factor)
        reports = self._ranks.all(report if is_known and self._expected_weight is not None else None)
        if not all(reports):
            return None
        _, weight, factor = mesh_reports.combine(reports, self._ranks.rank, self.number)
        return factor, weight

    def count(self, loss: Tensor | float, weight: int = 1, scale: float | None = None) -> None:
        """Add a loss to the weighted mean without calling backward: after a manual backward, or in an evaluation.

        Args:
            loss: A mean over targets.
            weight: The number of targets.
            scale: The factor by which `loss` was multiplied for backward. Default: 1, or `weight * microbatch.scale` if
                the script uses `microbatch.scale`.
        """
        self._check(weight, 1.0 if scale is None else scale)
        if (
            weight
            and self._scale
            and (
                scale is not None or self._sharded or (self._gradients and self._gradients.accumulator.has_gradients())
            )
        ):
            if scale is None and self._scaling.was_read:
                factor = 1.0
            else:
                self._scaling.was_unscaled |= scale is None
                factor = int(weight) * self._scale / (scale or 1.0)
            used = self._sharded.factor if self._sharded else self.factor
            if used is not None and not math.isclose(used, factor, rel_tol=1e-12):
                why = "the model is sharded" if self._sharded else "its backward passes have unequal weights"
                raise UserError(
                    f"microbatch {self.number} needs its number of targets before backward runs, because {why}: call "
                    f"microbatch.expect({weight}) before the backward, or use microbatch.backward(loss, {weight})"
                )
            self.factor = factor
        value = self._plain(loss) if isinstance(loss, Tensor) else loss
        self._add(float(value) if weight else 0.0, weight)

    def report_batch(self, batch: Any) -> None:
        """Note the batch before it is used, so that a resume which doesn't match can say whether the data differs."""
        if self.hashes_batch:
            self.records[BATCH] = hash_batch(batch)

    def report_own_mean(self, describe: Callable[[], tuple[int, float]]) -> None:
        """Tell a replay about a loss that isn't the mean over this microbatch's own targets.

        Args:
            describe: Returns their number, and the factor that turns the counted loss into their mean. It is called
                only if a replay examines this step.
        """
        if self._is_inspected:
            self.values[OWN_MEAN] = [*describe()]

    def count_unreported(self, losses: Sequence[Tensor], multiplier: float, scale: float) -> None:
        """Count the losses of plain `loss.backward()` calls, if the script has reported none to this microbatch.

        Args:
            losses: The losses, which are added up.
            multiplier: Converts their sum to this microbatch's term of the step's mean loss.
            scale: As for `count`.

        Raises:
            UserError: Only some of the script's microbatches report their loss.
        """
        if not (self.weight if self.counted else losses):
            return
        if self._scaling.reports_losses not in (None, self.counted) or (self._scaling.was_read and not self.counted):
            raise UserError(
                f"microbatch {self.number} {'reported its loss' if self.counted else 'only called loss.backward()'}, "
                "unlike the rest of the script: call microbatch.backward or microbatch.count for every microbatch or "
                "for none"
            )
        self._scaling.reports_losses = self.counted
        if not self.counted:
            self.count(sum(float(self._plain(loss)) for loss in losses) * multiplier, 1, scale)

    def close(self) -> float:
        """End the microbatch, and return the factor with which its gradients are accumulated.

        The ranks of a mesh call this together. It completes their gradients, and moves `loss` and `weight` to rank 0.

        Raises:
            UserError: No loss was counted.
        """
        if self._ranks.layout:
            from outlast.api import mesh_reports

            report = mesh_reports.Report(self._part, self.loss, self.weight, self.factor) if self.counted else None
            self.loss, self.weight, self.factor = mesh_reports.combine(
                self._ranks.all(report), self._ranks.rank, self.number
            )
            self.counted = True
            if self._gradients:
                self._gradients.complete_microbatch()
        if not self.counted:
            raise UserError(
                f"microbatch {self.number} was skipped: call microbatch.backward(loss, num_targets) or loss.backward() "
                "in it; only a microbatch without gradients may be left with continue, and not with a sharded model"
            )
        self._is_closed = True
        return (self.factor or 0.0) if self._scale else 0.0

    def _add(self, loss: float, weight: int) -> None:
        self.loss += loss * int(weight) if weight else 0.0
        self.weight += int(weight)
        self.counted = True

    def _check(self, weight: int, scale: float = 1.0) -> None:
        if self._is_closed:
            raise UserError(
                f"microbatch {self.number} was used after its loop iteration ended: call its backward() or count() "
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

    def _convert(self, factor: float) -> None:
        """Rescale the microbatch's existing `p.grad`, so that a backward with a different loss scale can add to it."""
        if self._sharded:
            self._sharded.expect(factor if self._scale else 0.0)
        if not factor:
            return
        if self._gradients:
            self._gradients.accumulator.change_factor(self.factor, factor)
        self.factor = factor


Unit = Microbatch
"""The original name of `Microbatch`."""


class Step(LoopNumber):
    """One optimizer step. It is also an `int`: the step's number, counted from 1.

    Iterate over it for the microbatches that this process has to compute. If the run has `data`, the loop yields their
    batches instead. Afterwards the attributes are set, and each `p.grad` is bitwise identical on all groups: the sum of
    all `loss.backward()` calls, or the weighted mean of `microbatch.backward`. A further loop computes a new gradient.

    Attributes:
        loss: The step's loss, summed or averaged like its gradient.
        weight: The number of targets.
        values: The `microbatch.values` of all microbatches, in order, whichever group computed them. It omits those
            without a batch, in an epoch's last step, and those that `continue` has left without values.
        skipped: The reason why this step's update is skipped, or None.
        microbatch: The microbatch that is being computed.
        is_extra: Whether this is an extra step of semi-synchronous training, which makes up for an absent group. It
            repeats a step number, and schedulers ignore it.
    """

    loss: float = math.nan
    weight: int = 0
    norm: float = math.nan
    skipped: str | None = None
    is_extra: bool = False
    settled: bool = False
    has_begun: bool = False
    is_replaced: bool = False
    microbatch: Microbatch
    microbatches: Generator[Microbatch, None, None]
    _loop: CustomLoop
    _iterate: Callable[["Step"], Iterator[Any]]
    _map: Callable[..., list[Any]]
    _calls: Counter[str]
    values: Sequence[dict[str, Any]] = ()

    if TYPE_CHECKING:

        def __iter__(self) -> Iterator[Any]: ...

    else:

        @property
        def __iter__(self) -> Callable[[], Iterator[Any]]:
            """The loop over the microbatches. It is hidden from libraries that get the step as a number."""
            if sys._getframe(1).f_globals.get("__name__", "").partition(".")[0] in _NUMERIC_LIBRARIES:
                raise AttributeError("__iter__")
            return partial(self._iterate, self)

    def map(self, function: Callable[[T], R], items: Iterable[T], *, reproducible: bool = True) -> list[R]:
        """Return `[function(item) for item in items]`, computed without gradients and divided among the groups.

        Each group takes the next item when it is free. All must make the same calls with equal items, before or after
        the loop over the microbatches. The global RNGs are seeded for each item.

        Args:
            function: Returns nested plain values and tensors, at most 256 MiB. Only one group calls it for an item,
                so it must have no other effect.
            items: At most 100,000.
            reproducible: Whether a result depends only on the item, the weights and the global RNGs. Pass False for
                an inference server or a sandbox: the groups stay equal, but a restart may change the result.

        Example:
            ```python
            rollouts = step.map(generate, prompts)
            for microbatch in step:
                policy_loss(rollouts[microbatch.number % run.microbatches]).backward()
            ```
        """
        return self._map(self, function, items if isinstance(items, Sequence) else [*items], reproducible)

    def _count_call(self, kind: str) -> int:
        """Return how many calls of a kind have preceded this one in the step."""
        self._calls[kind] += 1
        return self._calls[kind] - 1

    def close(self) -> None:
        """Abandon the microbatch that is being computed, if any."""
        self.microbatches.close()

    @property
    def grad_norm(self) -> float:
        """The L2 norm of the step's gradient, before clipping."""
        return self.norm

    @property
    def grads(self) -> Sequence[Tensor]:
        """The gradients of the trained parameters."""
        return self._loop.gradients.assigned() if self.settled else ()

    def clip(self, max_norm: float) -> float:
        """Clip the gradient like `clip_grad_norm_`, and return its norm before clipping.

        The result is bitwise identical for any number of ranks, whether or not the model is sharded. With a mesh, the
        norm is that of all pipeline stages.
        """
        grads, ranks = self.grads, self._loop.engine.ranks
        has_grads = ranks.any(bool(grads)) if ranks.layout else grads
        return clip_by_rows(grads, max_norm, ranks) if has_grads else self.norm


def clip_by_rows(grads: Sequence[Tensor], max_norm: float, ranks: Ranks) -> float:
    """Clip gradients like `clip_grad_norm_` and return their norm, bitwise independent of the sharding."""
    norm = norm_by_rows(grads, ranks)
    if (factor := max_norm / (norm + 1e-6)) < 1:
        scale_(grads, factor)
    return norm


class Evaluation:
    """Microbatches that are computed in `eval` mode and without gradients, shared between the groups.

    Iterate over it, and call `microbatch.count(loss, num_targets)` for each microbatch. Losses are summed in order, and
    the microbatches of a group that fails are recomputed, so the result is bitwise identical for any number of groups.
    In semi-synchronous training, each group computes all of them, with the weights of the last synchronization.

    Attributes:
        loss: The mean over all targets. NaN until the loop has ended.
    """

    def __init__(
        self, loop: CustomLoop, microbatches: int, seed: Callable[..., None], step: Step | None, is_logged: bool = True
    ) -> None:
        if microbatches < 1:
            raise UserError(f"run.evaluation({microbatches}): expected at least 1 microbatch")
        self.loss, self._loop, self._microbatches = math.nan, loop, microbatches
        self._is_logged, self._seed = is_logged, seed
        """Seeds the RNGs for a microbatch, or with -1 for the code after the evaluation."""
        self._step = step
        """The step in which all groups reach this evaluation, if any."""

    def __iter__(self) -> Iterator[Microbatch]:
        engine, count, results = self._loop.engine, self._microbatches, dict[int, bytes]()
        name = f"evaluation {self._step._count_call('evaluation')} {count}" if self._step else ""
        width = 1 if engine.ranks.layout else engine.ranks.size
        size = width * math.ceil(count / width / MAX_EVALUATION_ITEMS)
        blocks = [range(start, min(start + size, count)) for start in range(0, count, size)]
        claimed = engine.coordinator.divide(name, len(blocks), results)
        with self._loop.shared_weights.swapped_in(), self._in_eval_mode(), closing(claimed):
            for index in claimed:
                if index is not None:
                    results[index] = yield from self._compute(blocks[index])
        weights, losses = np.frombuffer(b"".join(results[i] for i in range(len(blocks)))).reshape(-1, 2).T.copy()
        loss, weight = float(losses.sum()), float(weights.sum())
        self.loss = loss / weight if weight and math.isfinite(loss) else math.nan
        self._seed(-1)
        as_json = self.loss if math.isfinite(self.loss) else None
        if self._is_logged:
            engine.events.emit("validation", step=engine.step + 1, loss=as_json, samples=self._microbatches)

    @contextmanager
    def _in_eval_mode(self) -> Iterator[None]:
        models = self._loop.objects.modules()
        modes = [(module, module.training) for model in models for module in model.modules()]
        for model in models:
            model.eval()
        try:
            yield
        finally:
            for model in models:
                reshard(model)
            for module, training in modes:
                module.training = training

    def _compute(self, indices: range) -> Generator[Microbatch, None, bytes]:
        """Yield this rank's share of some microbatches. Return the target count and the loss of each, in float64."""
        loop, ranks = self._loop, self._loop.engine.ranks
        results = torch.zeros(len(indices), 2, dtype=torch.float64, device="cpu")
        for task in loop.accumulator.rank_tasks(indices):
            self._seed(task.index, *([loop.rng_stream] if loop.rng_stream else []))
            microbatch = Microbatch(task.index, 0.0, ranks=ranks)
            with loop.engine.coordinator.busy(), torch.no_grad():
                yield microbatch
            if ranks.layout:
                microbatch.close()
            if not microbatch.counted:
                raise UserError(
                    f"microbatch {microbatch.number} of an evaluation was skipped: call microbatch.count(loss, "
                    "num_targets) for every microbatch"
                )
            if not task.is_padding and not (ranks.layout and ranks.rank):
                results.numpy()[task.index - indices.start] = microbatch.weight, microbatch.loss
        ranks.sum_(results)
        return results.numpy().tobytes()
