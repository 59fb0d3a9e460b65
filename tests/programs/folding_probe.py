"""A model that is large enough to be folded by default, and that observes its own backward passes."""

import time
from pathlib import Path
from typing import Any

from struck import inject_fault
from torch import Tensor, nn

from outlast.config.context.launch_context import launch_context
from outlast.core.gradients.exchange.reduction import Reduction

freed: list[bool] = []
"""For each backward pass, whether the middle layer's gradient was gone before the first layer's existed."""
_started: list[Reduction] = []


class Wide(nn.Module):
    """A regression with 6 MB of parameters by default. `MOMENTS` can kill it at the point `overlap`."""

    main_input_name = "x"

    def __init__(self, width: int = 1250) -> None:
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(3, width), nn.Linear(width, width), nn.Linear(width, 1)

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        hidden = self.first(x).tanh()
        if hidden.requires_grad:
            hidden.register_hook(self._observe)
        return {"loss": (self.last(self.middle(hidden).tanh()).squeeze(-1) - labels).square().mean()}

    def _observe(self, _: Tensor) -> None:
        freed.append(self.middle.weight.grad is None)
        if _started and (overlap := _started[-1].overlap):
            deadline = time.monotonic() + 5
            while not (overlap._buffer.final or overlap.future.done()) and time.monotonic() < deadline:
                time.sleep(0.005)
            if overlap._buffer.final:  # chunks have been all-reduced, although this backward pass hasn't ended
                Path(f"overlapped.g{group()}").touch()
                inject_fault(group(), len(_started), "overlap")


def group() -> int:
    """Return this group's number."""
    return launch_context.group


def watch_overlap() -> None:
    """Make `Wide` wait in mid-backward for the first chunk of an overlapped all-reduce, and record that it came."""
    start = Reduction.start

    def record(self: Reduction, *args: Any) -> None:
        _started.append(self)
        Path(f"started.g{group()}").touch()
        start(self, *args)

    Reduction.start = record  # pyright: ignore[reportAttributeAccessIssue]
