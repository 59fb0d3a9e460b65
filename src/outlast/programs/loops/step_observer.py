"""Observes what a script does in a step: its items, its backward passes and its updates. Changes none of them."""

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from outlast.core.checkpoint.state_dict import fast_digest
from outlast.core.gradients.numerics.microbatch_summary import graph_epsilon, lowest_epsilon
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import local
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.loops.verification import StepRecord
from outlast.utils.patching import replaced

MAX_COMPARED = 8
"""How many items, losses and learning rates of a step each rank records."""


class StepObserver:
    """Collects the observations of the open step. Unless that is recorded, it never waits for a GPU.

    Args:
        scalers: The script's loss scalers.
        is_recording: Returns whether the open step is recorded for `verification.py`.

    Attributes:
        optimizers: The optimizers that have made an update in the step.
    """

    def __init__(self, scalers: Sequence[GradScaler], is_recording: Callable[[], bool]) -> None:
        enabled = [each for each in scalers if each.is_enabled()]
        self._scaler = enabled[0] if len(enabled) == 1 else None
        self._is_recording = is_recording
        self.clear()

    def clear(self) -> None:
        """Begin a new step."""
        self.optimizers: list[Optimizer] = []
        self._losses: list[Tensor] = []
        self._rates: list[Any] = []
        self._item_hashes: list[int] = []
        self._epsilon = lowest_epsilon(())

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Context manager in which the script is observed. PyTorch has no hook for the start of a backward pass."""
        backward = torch.autograd.backward

        @functools.wraps(backward)
        def observed_backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
            if isinstance(tensors, Tensor) and tensors.numel() == 1 and tensors.is_floating_point():
                self._note_loss(tensors)
            backward(tensors, *args, **kwargs)

        with replaced(torch.autograd, "backward", observed_backward), register_optimizer_step_post_hook(self._on_step):
            yield

    def note_item(self, item: Any) -> None:
        """Note an item that the innermost loop has got, or a batch of any loader."""
        if self._is_recording() and len(self._item_hashes) < MAX_COMPARED:
            self._item_hashes.append(hash_batch(item))

    @property
    def loss(self) -> Tensor | None:
        """The sum of the step's losses, which is their mean if the script divides them for its accumulation."""
        losses = [each for each in self._losses if each.device == self._losses[0].device]
        return torch.stack(losses).sum() if len(losses) > 1 else next(iter(losses), None)

    @property
    def learning_rate(self) -> float | None:
        """The first learning rate of the step, unless it is a tensor, which may be on a GPU."""
        return float(self._rates[0]) if self._rates and not isinstance(self._rates[0], Tensor) else None

    def record(self, weights: Mapping[str, Tensor], ranks: Ranks) -> StepRecord:
        """Return the record of the step, given the weights after it. All ranks call this together."""
        own = {
            "batches": f"{hash_batch(self._item_hashes):x}",
            "losses": [repr(loss.item()) for loss in self._losses[:MAX_COMPARED]],
            "rates": [float(rate) for rate in self._rates[:MAX_COMPARED]],
            "epsilon": self._epsilon,
        }
        by_rank: list[dict[str, Any]] = ranks.all(own)
        return StepRecord(
            batches=" ".join(each["batches"] for each in by_rank),
            losses=[loss for each in by_rank for loss in each["losses"]],
            rates=[rate for each in by_rank for rate in each["rates"]],
            weights=fast_digest(weights, ranks),
            epsilon=max(each["epsilon"] for each in by_rank),
        )

    def _note_loss(self, loss: Tensor) -> None:
        if self._is_recording():
            self._epsilon = max(self._epsilon, graph_epsilon([loss]))
        value = local(loss.detach()).reshape(()).to(torch.float32, copy=True)  # the script may edit its own in place
        scale = self._scaler._scale if self._scaler else None  # `get_scale` would wait for the GPU
        self._losses.append(value if scale is None else value / scale.to(value.device))

    def _on_step(self, optimizer: Optimizer, *_: object) -> None:
        self.optimizers.append(optimizer)
        self._rates += [group["lr"] for group in optimizer.param_groups if group.get("lr") is not None]
