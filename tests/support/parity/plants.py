"""A pytest plugin that puts back the former fault named by `PARITY_PLANT`, to show that the suite catches it."""

import os
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from outlast.core.engine.engine import Engine
from outlast.core.gradients.float import term_exchange
from outlast.core.gradients.float.term_reduction import TermReduction
from outlast.core.gradients.float.terms import add_in_order
from outlast.core.gradients.numerics.fixed_point_ranges import GradientRanges
from outlast.programs.api.state.gradients import GradientManager
from outlast.programs.api.step import Microbatch
from outlast.programs.effects.buffers.recorder import BufferRecorder


class Plant(NamedTuple):
    """A fault, a regular expression for the assertion that reports it, and the accumulation that it is in."""

    apply: Callable[[], None]
    symptom: str
    mode: str = "exact"


def after(cls: type, name: str, effect: Callable[[Any], None]) -> None:
    method = getattr(cls, name)

    def patched(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = method(self, *args, **kwargs)
        effect(self)
        return result

    setattr(cls, name, patched)


def _make_gradients_contiguous(gradients: GradientManager) -> None:
    for param in gradients.params:
        if param.grad is not None and not param.grad.is_sparse:
            param.grad = param.grad.contiguous()


def _fill_in_missing_gradients(gradients: GradientManager) -> None:
    for param in gradients.params:
        if param.grad is None:
            param.grad = torch.zeros_like(param)


def _restart_step_counts(engine: Engine) -> None:
    for optimizer in engine.state.objects.optimizers:
        for state in optimizer.state.values():
            state.update({key: 1 for key, value in state.items() if isinstance(value, int)})


def _fix_the_range() -> None:
    """Ignore gradients that are too small for their range."""
    GradientRanges._fitting = lambda self, limits, peaks: peaks <= limits
    GradientRanges.commit = lambda self, limits, peaks: setattr(self, "limits", self.committed)


def _scale_the_backward() -> None:
    def backward(self: Microbatch, loss: torch.Tensor, weight: int = 1) -> None:
        if weight:
            (loss * weight * self.scale).backward()
        self.count(loss, weight)

    Microbatch.backward = backward


def _keep_the_last_statistics() -> None:
    apply = BufferRecorder.apply
    BufferRecorder.apply = lambda self, records: apply(self, records[-1:])


def reverse_the_exchange() -> None:
    """Add the terms that reach the exchange from last to first."""
    term_exchange.add_in_order = lambda parts, factors, out: add_in_order(parts[::-1], factors[::-1])


def _add_in_reverse() -> None:
    TermReduction.store_terms = lambda self: None  # or else one group would add the first terms before the exchange
    reverse_the_exchange()


def _add_pieces_in_float64() -> None:
    term_exchange.add_piece = lambda total, multiplier, part: total.double() * multiplier + part


PLANTS = {
    "contiguous gradients": Plant(
        lambda: after(GradientManager, "assign", _make_gradients_contiguous),
        r"parity: gradient .* strides .*, not .* strides",
    ),
    "zeros for unused parameters": Plant(
        lambda: after(GradientManager, "assign", _fill_in_missing_gradients), r"parity: gradient .*, not None"
    ),
    "step counts restart": Plant(lambda: after(Engine, "resume", _restart_step_counts), "identity: the resumed run"),
    "small gradients are rounded away": Plant(_fix_the_range, "parity: gradient .* off by"),
    "hooks see a scaled backward": Plant(_scale_the_backward, "parity: gradient .* off by"),
    "statistics of one microbatch": Plant(_keep_the_last_statistics, r"parity: \S+running_mean .* off by"),
    "terms out of order": Plant(_add_in_reverse, "parity: gradient .* off by .* > 0 ", "float"),
    "pieces in another dtype": Plant(_add_pieces_in_float64, "identity: the run in pieces", "float"),
}


def pytest_configure() -> None:
    PLANTS[os.environ["PARITY_PLANT"]].apply()
