"""The gradient accumulator of a script, whose trained parameters may change between steps.

A rank imports only the modules of its own mode and layout.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from outlast.core.checkpoint.serialization import memory_of
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.run_context import RunContext
from outlast.core.gradients.exact.accumulator import ExactAccumulator
from outlast.core.gradients.exact.folding import DISABLED_MESSAGE
from outlast.core.gradients.exchange.microbatch_stats import SPARSE
from outlast.core.gradients.interface import Accumulator
from outlast.core.gradients.norms import norm_by_rows, norm_by_tensors
from outlast.core.gradients.numerics.fixed_point_ranges import GradientRanges
from outlast.core.gradients.numerics.flat_gradients import scale_
from outlast.core.gradients.watcher import Expected
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import is_sharded, local
from outlast.errors import UserError
from outlast.programs.api.adapters.gradient_sync import is_called_by_fsdp
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.utils.messages.startup_notices import StartupNotice

NOMINAL_TARGETS = 4096
"""The nominal number of targets in a microbatch, which sets `microbatch.scale` and the initial fixed-point range."""
RETAINED_BYTES = 16 << 20
"""If a step's microbatch gradients fit in this size, they are kept, so a change of range recomputes nothing."""
LARGE_SUM_BYTES = 1 << 30


class GradientManager:
    """Holds the accumulator for the currently trained parameters, and assigns the accumulated gradients to them.

    Args:
        context: The run, whose workload need not be attached yet.
        objects: The stateful objects.
        frees: Whether gradients are accumulated and freed during the backward pass;
            see `outlast.core.gradients.exact.folding`.

    Attributes:
        may_fold: Whether they are accumulated during the backward pass, unless that turns out to be wrong. Without
            `frees`, that is worthwhile only if it lets an all-reduce with other groups start early. With float
            accumulation, autograd always does that.
        is_exact: Whether they are summed as integers.

    Raises:
        ConfigError: The model is parallelized in an unsupported way.
    """

    def __init__(self, context: RunContext, objects: StatefulObjects, microbatches: int, frees: bool = False) -> None:
        self.is_exact = context.config.training.accumulation == "exact"
        self._num_microbatches = microbatches
        self._objects = objects
        self._ranks = context.ranks
        self._log = context.log
        self.frees = frees and self.is_exact
        self._coordinator = context.coordinator
        has_peers = not (
            isinstance(context.coordinator, LocalCoordinator) or context.config.fault_tolerance.semi_sync_method
        )
        is_replicated = self._ranks.size > 1 and not (self._ranks.layout or any(map(is_sharded, objects.modules())))
        self.may_fold = frees or not self.is_exact or (has_peers and not is_replicated)
        self.warns_of_fallback = True
        """Whether to log that folding has stopped. An integration doesn't, unless the user asked for folding."""
        # An overflow must be found and removed before its gradient is summed.
        self._folds = self.may_fold and not any(isinstance(o, GradScaler) and o.is_enabled() for o in objects.others)
        self._loaded_ranges: dict[str, int] | None = {}
        """Fixed-point ranges from a checkpoint or peer, possibly for parameters that aren't accumulated yet."""
        self._phase = 0
        """The current phase of the step."""
        self._phase_ranges: dict[int, dict[str, int]] = {}
        """The fixed-point ranges of the other phases."""
        self._prior_grads: dict[str, tuple[Tensor, Tensor]] = {}
        self._untrained: dict[str, Tensor] = {}
        self._flat_buffers: list[tuple[Tensor, Tensor]] = []
        self._aliases = set[int]()
        self._uses_nccl = context.config.fault_tolerance.process_group == "nccl"
        self._codec = context.config.gradient_codec
        if self._ranks.size > 1 and not self._ranks.layout:
            from outlast.programs.api.checks.data_parallel_check import check_data_parallel

            check_data_parallel(objects.parameters(), objects.modules(), self._ranks)
        self._build(trained := objects.trained_parameters())
        if self.mesh:
            self.mesh.check_replicas(trained, is_initial=True)

    def _build(self, trained: dict[str, Tensor]) -> None:
        self.params = list(trained.values())
        self._signature = _signature(trained)
        self._trained = trained
        self.mesh = mesh = None
        if self._ranks.layout:
            from outlast.core.gradients.mesh_gradients import MeshGradients

            self.mesh = mesh = MeshGradients(trained, self._objects.modules(), self._ranks)
        self.num_elements = mesh.num_elements if mesh else sum(p.numel() for p in self.params)
        ranges = GradientRanges(mesh.slots if mesh else trained, self._num_microbatches, "tracking")

        self.accumulator: Accumulator = (self._build_exact if self.is_exact else self._build_float)(ranges)

    def _build_exact(self, ranges: GradientRanges) -> Accumulator:
        mesh = self.mesh

        def make(params: Sequence[Tensor]) -> ExactAccumulator:
            ranks = self._ranks if mesh else Ranks(device=self._ranks.device)
            count = self._num_microbatches
            return ExactAccumulator(params, count, NOMINAL_TARGETS, ranks, 0, ranges, in_place=True)

        if mesh:
            accumulator = make(list(mesh.slots.values()))
            self._folds &= mesh.is_complete_in_backward
        elif self._ranks.size == 1:
            accumulator = make(self.params)
            accumulator.retains = accumulator.grad.nbytes * self._num_microbatches <= RETAINED_BYTES
        else:
            from outlast.core.gradients.exact.replicated_model_accumulator import ReplicatedModelAccumulator
            from outlast.core.gradients.exact.sharded_model_accumulator import ShardedModelAccumulator

            if any(map(is_sharded, modules := self._objects.modules())):
                accumulator = ShardedModelAccumulator(make, self.params, modules, self._ranks)
            else:
                accumulator = ReplicatedModelAccumulator(make, self.params, self._ranks)
        folder = accumulator.folder
        folder.is_enabled = self._folds
        folder.on_disabled = self._stop_folding
        folder.hooks.frees = self.frees
        return accumulator

    def _build_float(self, ranges: GradientRanges) -> Accumulator:
        from outlast.core.gradients.float.share_accumulator import ShardedShareAccumulator, ShareAccumulator

        ranks = self._ranks
        modules = self._objects.modules()
        sizes = (self._num_microbatches, NOMINAL_TARGETS)
        if mesh := self.mesh:
            accumulator = ShareAccumulator(list(mesh.slots.values()), *sizes, ranks, ranges=ranges, codec=self._codec)
            accumulator.complete = None if mesh.is_complete_in_backward else mesh.complete
        elif ranks.size > 1 and any(map(is_sharded, modules)):
            accumulator = ShardedShareAccumulator(self.params, modules, ranks, *sizes, ranges=ranges, codec=self._codec)
        else:
            accumulator = ShareAccumulator(
                self.params, *sizes, ranks, ranges=ranges, divides=ranks.size > 1, codec=self._codec
            )
        accumulator.folder.is_autograd_access = is_called_by_fsdp
        accumulator.reduction.on_device = self._uses_nccl
        return accumulator

    def notices(self) -> list[str]:
        """Return a line that recommends float accumulation, if exact sums take much memory."""
        num_bytes = 8 * sum(local(p).numel() for p in self.params)
        if not self.is_exact or num_bytes <= LARGE_SUM_BYTES:
            return []
        message = (
            f"notice: exact accumulation takes {num_bytes / 1e9:.1f} GB, which --data-parallel saves; "
            "see 'Memory per rank' in `outlast docs operations`"
        )
        return [StartupNotice("large_sums", message)]

    def _stop_folding(self) -> None:
        self._folds = False
        if self.warns_of_fallback:
            self._log(f"{'warning' if self.frees else 'notice'}: {DISABLED_MESSAGE}")

    def state_dict(self) -> dict[str, int]:
        """Return the fixed-point range in which each parameter's gradient is summed, as JSON.

        The keys of a step's later phases start with `#` and the phase's number, which also has a key of its own.
        """
        by_phase = self._phase_ranges | {self._phase: self._current_ranges()}
        ranges = by_phase.pop(0)
        for phase, limits in sorted(by_phase.items()):
            ranges = ranges | {f"#{phase} {name}": limit for name, limit in ({"": 0} | limits).items()}
        return ranges

    def load_state_dict(self, ranges: dict[str, int]) -> None:
        """Restore the fixed-point ranges of the gradient sums. They take effect when the next step begins."""
        self._phase = 0
        self._phase_ranges = {0: {}}
        for key, limit in ranges.items():
            phase, _, name = key[1:].partition(" ") if key.startswith("#") else ("0", "", key)
            self._phase_ranges.setdefault(int(phase), {}).update({name: limit} if name else {})
        self._loaded_ranges = self._phase_ranges.pop(0)

    def _current_ranges(self) -> dict[str, int]:
        return self.accumulator.ranges.state_dict() if self._loaded_ranges is None else self._loaded_ranges

    def select_phase(self, phase: int) -> bool:
        """Switch to the ranges of a step's phase, whose gradients have other magnitudes. Return whether it is new."""
        if phase == self._phase:
            return False
        is_new, self._phase_ranges[self._phase] = phase not in self._phase_ranges, self._current_ranges()
        self._loaded_ranges = self._phase_ranges.pop(phase, {})
        self._phase = phase
        return is_new

    def keep_flat_buffers(self) -> None:
        """Record each `p.grad` that the script has set to a view of one zeroed flat buffer, which it reads later."""
        by_storage = defaultdict[int, list[tuple[Tensor, Tensor]]](list)
        for p in self.params:
            if type(p.grad) is Tensor and p.grad.layout == torch.strided and p.grad.numel():
                by_storage[memory_of(p.grad)[0]].append((p, p.grad))
        shared = [pairs for pairs in by_storage.values() if len(pairs) > 1 and not any(g.any() for _, g in pairs)]
        self._flat_buffers = [pair for pairs in shared for pair in pairs]

    def fill_flat_buffers(self, is_skipped: bool) -> None:
        """Copy the step's gradients into the flat buffers that the script made its `p.grad` views of, if any.

        This mimics autograd's in-place accumulation.
        """
        self._aliases = {id(p) for p, _ in self._flat_buffers if p.grad is None}
        for _, view in self._flat_buffers:
            view.zero_()
        for p, view in () if is_skipped else self._flat_buffers:
            p.grad = view if p.grad is None else view.add_(p.grad)

    def begin_step(self) -> None:
        """Rebuild the accumulator if the trained parameters have changed, and set aside their existing gradients."""
        (trained, self._untrained) = self._objects.split_parameters()
        self._aliases = set()
        has_changed = _signature(trained) != self._signature
        if self._ranks.any(has_changed) if self.mesh else has_changed:
            self._loaded_ranges = self._current_ranges()
            old = self.accumulator
            self._build(trained)
            self.accumulator.shares = old.shares
            self.accumulator.adds_separately = old.adds_separately
            self.accumulator.allows_pieces = old.allows_pieces
        if self._loaded_ranges is not None:
            self.accumulator.ranges.load_state_dict(self._loaded_ranges)
            self._loaded_ranges = None
        for p in self._untrained.values():
            p.grad = None
        self._prior_grads = {name: (p, p.grad) for name, p in trained.items() if p.grad is not None}
        for name, (p, grad) in self._prior_grads.items():
            if self.accumulator.folder.owns(grad):
                self._prior_grads[name] = p, grad.clone()
        self.accumulator.drop()

    def zeros_like(self, param: Tensor) -> Tensor:
        """Return a zero gradient for a parameter, to be used before a step's microbatches."""
        return self.accumulator.folder.zeros_like(param)

    def backward_pass(self, expected: Callable[[], Expected | None]) -> AbstractContextManager[None]:
        """Return the context manager for the backward pass of a microbatch that `expected` describes."""
        is_alone = self._coordinator.num_groups == self._ranks.size == 1
        if is_alone and self.is_exact and not (self.frees or self.accumulator.is_trial):
            return nullcontext()  # no all-reduce could start early, and verifying the folded gradients takes time
        if not self.mesh or self.accumulator.is_trial:
            return self.accumulator.backward_pass(expected)
        # Starting the all-reduce is a collective of the ranks, so it can't wait for the first gradient.
        is_useful = self.may_fold if self.is_exact else self.accumulator.folder.background
        now = expected() if is_useful and self.mesh.is_complete_in_backward else None
        return self.accumulator.backward_pass(now) if now else nullcontext()

    def complete_microbatch(self) -> None:
        """Finish a mesh's reduction of each `p.grad`, unless that waits for the end of a share."""
        if self.mesh and self.is_exact:
            self.mesh.complete()

    def verify_folding(self) -> bool:
        """Return whether a trial microbatch's gradients could have been folded. All ranks of a mesh agree on it."""
        is_intact = self.accumulator.folder.verify()
        if self.mesh and self._ranks.any(not is_intact):
            self.accumulator.folder.disable()
            return False
        return is_intact

    def watching_reads(self) -> AbstractContextManager[Any]:
        """Return a context manager for a script's microbatch. If that uses a freed gradient, folding stops."""
        folder = self.accumulator.folder
        return folder.hooks.watching_reads(folder.disable) if folder.is_enabled and self.frees else nullcontext()

    @property
    def has_freed_gradients(self) -> bool:
        """Whether the current microbatch's backward pass has added gradients to the sums, and freed them."""
        return self.frees and bool(self.accumulator.folder.hooks.taken)

    def check_untrained(self, number: int) -> None:
        """Check that a microbatch gave no gradient to a parameter that the other groups consider frozen.

        Raises:
            UserError: A parameter was unfrozen inside the microbatch.
        """
        for name, p in self._untrained.items():
            if p.grad is not None:
                raise UserError(
                    f"{name.removeprefix('model.')} was unfrozen inside microbatch {number}, which only one group "
                    "computes: set requires_grad before or after the loop over the microbatches"
                )

    @property
    def clearable(self) -> dict[str, Tensor]:
        """The parameters whose earlier gradient a microbatch may clear. Each takes a gradient's memory meanwhile."""
        saves_memory = self.frees or self.mesh or self.accumulator.scatters_in_backward
        return {name: p for name, (p, _) in self._prior_grads.items()} if saves_memory else self._trained

    def assign(self, cleared: Mapping[str, bool], factor: float = 1.0) -> float:
        """Set each `p.grad` to the step's gradient, plus what it held before the microbatches, as autograd would.

        Args:
            cleared: For each parameter whose earlier gradient the script has cleared since, whether it left zeros.
            factor: Multiplies the step's gradient.

        Returns:
            The norm of the result.
        """
        prior, self._prior_grads = self._prior_grads, {}
        earlier = [pair for name, pair in prior.items() if name not in cleared]
        has_final_means = self.is_exact and factor == 1 and not earlier
        norm = norm_by_rows(self.accumulator.means, self._ranks) if has_final_means else None
        self.accumulator.hand_out(reuses_memory=self.frees)
        if factor != 1:
            scale_(self.assigned(), factor)
        for p, grad in earlier:
            p.grad = grad if p.grad is None else p.grad + grad if grad.is_sparse else grad + p.grad
        for name, p in self._trained.items():
            if cleared.get(name) and p.grad is None:
                p.grad = prior[name][1].zero_() if name in prior else torch.zeros_like(p)
        if not self.is_exact:
            return norm_by_tensors(self.assigned(), self._ranks)
        return norm_by_rows(self.assigned(), self._ranks) if norm is None else norm

    def assign_zeros(self) -> None:
        """Give a zero gradient to each trained parameter whose gradient wasn't sparse in the last step."""
        params = self.mesh.slots.values() if self.mesh else self.params
        for p, layout in zip(params, self.accumulator.settled.layouts, strict=True):
            p.grad = None if layout == SPARSE else self.zeros_like(p)

    def assigned(self) -> list[Tensor]:
        """Return the `p.grad` of each trained parameter, except flat buffers that only alias other gradients."""
        return [grad for p in self.params if (grad := p.grad) is not None and id(p) not in self._aliases]


def _signature(params: dict[str, Tensor]) -> list[tuple[object, ...]]:
    return [(name, id(p), p.shape, p.dtype, p.device) for name, p in params.items()]
