"""The decision whether an integration frees gradients during backward; see `outlast.core.gradients.exact.folding`.

Nothing can detect code that reads a freed `p.grad`. So an integration frees them only while no user code
runs between the start of a microbatch's backward pass and its accumulation.
"""

from collections.abc import Callable
from typing import Any

from torch import nn

from outlast.core.parallel.shards import is_sharded
from outlast.errors import ConfigError
from outlast.programs.api.state import gradients

OPTION = "accumulate_in_backward"


class FoldingPolicy:
    """Decides whether a run may free gradients, and then for each backward pass, since hooks can be added at any time.

    Args:
        requested: The option of `survive`. None frees them unless the model is small or has backward hooks.
        model: The model, before a checkpoint or a peer's state is loaded, so that all groups decide alike.
        num_microbatches: The number of microbatches per step.
        find_obstacle: Returns a clause that says which code could use a microbatch's gradients, or an empty string.

    Attributes:
        is_enabled: The value of `accumulate_in_backward` for `outlast.run`.
        is_forced: Whether the user has asked for it.

    Raises:
        ConfigError: The option has another type.
    """

    def __init__(
        self, requested: bool | None, model: nn.Module, num_microbatches: int, find_obstacle: Callable[[], str]
    ) -> None:
        if requested not in (True, False, None):
            raise ConfigError(f"survive(…, {OPTION}={requested!r}): expected True, False or None")
        self.is_forced = bool(requested)
        self._model = model
        self._find_obstacle = find_obstacle
        is_wanted = not _is_small(model, num_microbatches) if requested is None else bool(requested)
        # The ranks of a sharded model must agree, even if a script adds a callback on only one of them.
        self.is_enabled = is_wanted and (is_sharded(model) or self.is_safe())

    def is_safe(self, warn: Callable[[str], None] = lambda _: None) -> bool:
        """Return whether no code could use a microbatch's gradients. Only a user who has asked is warned otherwise."""
        obstacle = self._find_obstacle()
        if obstacle and self.is_forced:
            warn(f"warning: {OPTION}=True is ignored, because {obstacle}, and may use a microbatch's p.grad")
        return not obstacle and (self.is_forced or not _has_backward_hooks(self._model))


def is_defined_in(function: Any, *packages: str) -> bool:
    """Return whether the code of a function or method is in one of some packages, even if it has `functools.wraps`."""
    module = getattr(function, "__globals__", {}).get("__name__", "")
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def _is_small(model: nn.Module, num_microbatches: int) -> bool:
    """Return whether the accumulator could retain all of a step's gradients, so that freeing them saves nothing."""
    trained = (p for p in model.parameters() if p.requires_grad and not nn.parameter.is_lazy(p))
    return sum(p.numel() * max(4, p.itemsize) for p in trained) * num_microbatches <= gradients.RETAINED_BYTES


def _has_backward_hooks(model: nn.Module) -> bool:
    """Return whether a model has hooks of the kinds that often read `p.grad`. A tensor hook is given its gradient."""
    modules = any(module._backward_hooks or module._backward_pre_hooks for module in model.modules())
    return modules or any(p._post_accumulate_grad_hooks for p in model.parameters())
