"""Dynamic loss scaling: makes a script's `GradScaler` see the same overflows on every replica group."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler

from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.effects.program_watch import ProgramWatch
from outlast.programs.state.unregistered_optimizers import holds_reference
from outlast.utils.patching import replaced


class LossScaling:
    """A `MicrobatchHook` that reports which gradients overflowed, so that the step's sum holds only finite ones.

    The scaled gradients are accumulated as they are. Afterwards every group gives the parameters that overflowed an
    infinite gradient, and the scaler skips the optimizer step and lowers its scale as in plain PyTorch.
    """

    key = "outlast.overflows"

    def __init__(self, loop: CustomLoop) -> None:
        self._loop = loop
        self._scalers = [o for o in loop.objects.others if isinstance(o, GradScaler) and o.is_enabled()]
        self.is_enabled = bool(self._scalers)
        self._overflows: list[int] = []
        self._has_searched = False
        for scaler in self._scalers:  # it initializes itself in `scale`, which a group without microbatches never calls
            scaler.scale(torch.ones((), device=loop.engine.ranks.device))

    @property
    def scale(self) -> float:
        """The factor by which losses are multiplied for the backward pass."""
        return self._scalers[0].get_scale() if self._scalers else 1.0

    def warn_of_unregistered(self) -> None:
        """On the first call, warn of each scaler among the script's objects that wasn't passed to `outlast.run`."""
        if self._has_searched:
            return
        self._has_searched = True
        loop = self._loop
        for o in (entry.value for entry in ProgramWatch(loop.tracker.program).entries):
            if issubclass(type(o), GradScaler) and o.is_enabled() and not holds_reference([loop.objects.others], o):
                loop.engine.log(
                    f"warning: the script uses a {type(o).__name__} that wasn't passed to outlast.run, so its "
                    "overflows count as skipped updates: pass it after the optimizer. With Accelerate, pass "
                    "accelerator=accelerator, or accelerator.scaler"
                )

    @contextmanager
    def recording(self, record: dict[str, Any], slot: int) -> Iterator[None]:
        yield
        if not (self._scalers and self._loop.gradients.is_exact):
            return  # an overflow reaches a float sum by itself
        if self._loop.accumulator.scatters_in_backward:
            return  # FSDP2 has already sent the gradients, so an overflow flags the entire microbatch
        params = self._loop.gradients.params
        grads = {i: stored_values(p.grad) for i, p in enumerate(params) if p.grad is not None}
        peaks = {i: torch.linalg.vector_norm(grad, math.inf).float() for i, grad in grads.items() if grad.numel()}
        together = [peak.to(self._loop.engine.ranks.device) for peak in peaks.values()]
        is_finite = torch.stack(together).isfinite().tolist() if peaks else []
        if overflows := [i for i, finite in zip(peaks, is_finite, strict=True) if not finite]:
            record["parameters"] = overflows
        for i in overflows:
            params[i].grad = _filled(params[i], 0.0)

    def apply(self, records: Sequence[Mapping[str, Any]]) -> None:
        self._overflows = sorted({i for record in records for i in record.get("parameters", ())})

    def assign_overflows(self, is_flagged: bool) -> bool:
        """Set the gradients that overflowed to infinity, or all if the step `is_flagged`. Return whether any did."""
        params = self._loop.gradients.params
        overflowed = params if is_flagged and self._scalers else [params[i] for i in self._overflows]
        for p in overflowed:
            p.grad = _filled(p, math.inf)
        return bool(overflowed)

    @contextmanager
    def bypassed(self) -> Iterator[None]:
        """Context manager for an update without gradients, which a scaler would reject. The scale stays as it is."""
        with ExitStack() as stack:
            for scaler in self._scalers:
                for name, method in (("unscale_", _ignore), ("update", _ignore), ("step", _step_unscaled)):
                    stack.enter_context(replaced(scaler, name, method))
            yield


def stored_values(grad: Tensor) -> Tensor:
    """Return a dense gradient, or the values of a sparse one."""
    return grad if grad.layout is torch.strided else grad.to_sparse_coo().coalesce().values()


def _filled(p: Tensor, value: float) -> Tensor:
    """Return a gradient in which all elements are `value`. If `p.grad` is sparse, it has the same indices."""
    if p.grad is None or not p.grad.is_sparse:
        return torch.full_like(p, value)
    grad = p.grad.detach().clone()
    grad._values().fill_(value)
    return grad


def _ignore(*args: Any, **kwargs: Any) -> None:
    pass


def _step_unscaled(optimizer: torch.optim.Optimizer, *args: Any, **kwargs: Any) -> Any:
    return optimizer.step(*args, **kwargs)
