"""Keeps a run whose weights have become NaN or infinite from losing its last finite checkpoint, and from succeeding.

Looking at the weights waits for the GPU, so that happens only at checkpoints, which wait anyway, and once a minute.
Training goes on for a while, because a script may notice too, and load its earlier weights.
"""

import math
import time
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.core.engine.engine import Engine
from outlast.core.parallel.shards import local
from outlast.core.run_dir.incomplete import NON_FINITE
from outlast.errors import DIVERGED
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tensor_inventory import buffers
from outlast.utils.messages.formatting import format_age

ALLOWED = "non_finite_weights"
"""The entry of `checkpoint.allow_change` with which such a run trains on, and finishes."""
CHECK_INTERVAL_S = 60.0
MAX_NON_FINITE_S = 600.0
_EXEMPT = "began_non_finite"
"""The metadata key of the names of the tensors that weren't finite when the run began, such as a mask."""
_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


class FiniteWeightsCheck:
    """Follows the trained parameters and the buffers that began finite. All ranks construct and call it together.

    Args:
        engine: The training's engine.
        objects: The script's objects, as they are before training.

    Attributes:
        name: A weight that wasn't finite at the last check, or "".
    """

    def __init__(self, engine: Engine, objects: StatefulObjects) -> None:
        self._engine = engine
        self._objects = objects
        self._is_allowed = ALLOWED in engine.config.checkpoint.allow_change
        self._exempt = {name for names in engine.ranks.all(self._find()) for name in names}
        self.name = ""
        self._checked_at = self._found_at = time.monotonic()
        self._finite_step = 0
        """The step of the newest checkpoint with finite weights, as of the last checkpoint without."""
        self._non_finite_steps = set[int]()

    @property
    def is_due(self) -> bool:
        """Whether this rank's clock asks for `check`."""
        return time.monotonic() > self._checked_at + CHECK_INTERVAL_S

    @property
    def must_end(self) -> bool:
        """Whether the run must not finish with the weights of the last check."""
        return bool(self.name) and not self._is_allowed

    def has_lasted(self) -> bool:
        """Return whether training must end now."""
        return self.must_end and self._engine.ranks.any(self._checked_at - self._found_at >= MAX_NON_FINITE_S)

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Continue from a checkpoint."""
        self._exempt |= {*metadata.get(_EXEMPT, ())}
        if NON_FINITE in metadata:
            self._non_finite_steps.add(metadata["step"])
            self._finite_step = metadata[NON_FINITE]

    def check(self) -> None:
        """Look at the weights, and warn if they have ceased to be finite."""
        engine = self._engine
        was_finite = not self.name
        self.name = engine.ranks.error(next((name for name in self._find() if name not in self._exempt), ""))
        self._checked_at = time.monotonic()
        if self.name and was_finite:
            self._found_at = self._checked_at
            if self.must_end and engine.step < engine.total_steps:
                engine.log(
                    f"warning: {self._describe()}. The last checkpoint with finite weights is kept, and the run fails "
                    f"if that lasts for {format_age(MAX_NON_FINITE_S)} or until its end"
                )

    def on_capture(self) -> dict[str, Any]:
        """Check the weights of a checkpoint that is about to be written, and return entries for its metadata."""
        self.check()
        step = self._engine.step
        metadata: dict[str, Any] = {_EXEMPT: sorted(self._exempt)} if self._exempt else {}
        if not self.name:
            return metadata
        saved_step = self._engine.checkpoints.saved_step
        if saved_step < step and saved_step not in self._non_finite_steps:
            self._finite_step = saved_step
        self._non_finite_steps.add(step)
        return metadata | {NON_FINITE: self._finite_step}

    def describe_failure(self) -> str:
        """Return why the run ends, and how to continue it."""
        if self._finite_step and launch_context.training == 1:
            remedy = (
                f"To return to step {self._finite_step}, the last checkpoint with finite weights, repeat the command "
                f"with --checkpoint.load_step {self._finite_step} and other settings, such as a lower learning rate; "
                "name each changed argument as in --allow-change lr"
            )
        elif self._finite_step:  # `load_step` covers only the first training
            remedy = f"Start a new run with other settings, from the finite weights of step {self._finite_step}"
        else:
            remedy = "No checkpoint has finite weights, so start a new run with other settings"
        flag = remedies.allow_change([*self._engine.config.checkpoint.allow_change, ALLOWED])
        return f"{DIVERGED}: {self._describe()}. {remedy}. To accept these weights instead, pass {flag}"

    def _describe(self) -> str:
        return f"{self.name.removeprefix('model.')} has NaN or infinite values at step {self._engine.step}"

    def _find(self) -> list[str]:
        """Return the names of this rank's weights that aren't finite. A buffer may hold infinity, as a bound."""
        parameters = _extremes(self._objects.trained_parameters())
        statistics = _extremes(buffers(self._objects.inventory().modules)[0])
        names = [name for name, values in parameters.items() if not all(map(math.isfinite, values))]
        return names + [name for name, values in statistics.items() if any(map(math.isnan, values))]


def _extremes(tensors: Mapping[str, Tensor]) -> dict[str, list[float]]:
    """Return the least and the greatest value in this rank's part of each tensor, which are NaN if any value is.

    This allocates nothing of a tensor's size, and waits once for each device.
    """
    by_device = dict[torch.device, dict[str, Tensor]]()
    for name, tensor in tensors.items():
        shard = local(tensor.detach())
        if type(shard) is not Tensor or shard.layout != torch.strided or shard.is_meta:
            continue
        if shard.is_complex():
            shard = torch.view_as_real(shard.resolve_conj())
        if shard.dtype in _DTYPES and shard.numel() and shard.untyped_storage().size():  # FSDP frees its copies
            by_device.setdefault(shard.device, {})[name] = torch.stack(shard.aminmax()).double()
    extremes = dict[str, list[float]]()
    for pairs in by_device.values():
        extremes |= zip(pairs, torch.stack([*pairs.values()]).tolist(), strict=True)
    return extremes
