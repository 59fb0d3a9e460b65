"""What a checkpoint stores of where a script is, apart from its variables and its objects."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import torch
from torch import Tensor

from outlast.core.checkpoint.serialization import flatten, unflatten
from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.checkpoint.tensor_specs import Allocator, describe
from outlast.programs.loops.changed_settings import InitialSettings
from outlast.programs.loops.cursor import LoopPosition
from outlast.programs.loops.first_start import ScriptStart
from outlast.programs.loops.named_files import StoredFiles
from outlast.programs.loops.planned_dirs import StoredDirs

POSITION = "position"
"""The entry of a checkpoint's `plain` metadata, and the prefix of its tensors."""


@dataclass(frozen=True)
class Place:
    """A place in a script's loops and in its data. Checkpoints store these fields.

    Attributes:
        loops: The positions of the open loops, outermost first.
        rngs: The states of the global RNGs.
        rngs_at_moments: The same at each moment that leads to the place.
        loaders: The state of `LoaderPositions`.
        iterators: That of `IteratorPositions`.
        evaluation_loaders: The result of `TrainerAdapter.evaluation_loaders`.
    """

    loops: Sequence[LoopPosition]
    rngs: Mapping[str, Any]
    rngs_at_moments: Mapping[int, Mapping[str, Any]]
    loaders: dict[str, Tensor]
    iterators: dict[str, Tensor] = field(default_factory=dict)
    evaluation_loaders: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True)
class LoopExit(Place):
    """The place at which a script has decided to make no further update; see `extension.py`.

    Attributes:
        test: The key of the `if` statement that has decided it, or None if the last of its loops has run out.
        moment: The number of the moment that has the script's values there.
        schedules: JSON with the encoded states of the optimizers and the schedulers there, by their keys.
        in_eval_mode: The modules that were in eval mode.
        weights: A hash of the weights and buffers there, if other code may run before the next checkpoint.
        follows_early_exit: Whether the script had left an inner loop early, at a place that couldn't be recorded.
        has_flagged_limit: Whether a trainer had set its flag for stopping because it had reached its last step.
    """

    test: str | None
    moment: int
    schedules: str
    in_eval_mode: Sequence[str]
    weights: str
    follows_early_exit: bool
    has_flagged_limit: bool = False


@dataclass(frozen=True, kw_only=True)
class Position(Place):
    """The place of a checkpoint, and how the script has got there.

    Attributes:
        checkpoint_id: Identifies the checkpoint to `verification.py`.
        first_start: How the script first reached its loop.
        ending: How the outermost loop was left, if it was; see `runtime.Ending`.
        settings: The settings with which the objects began. Releases up to 0.7.0 didn't store them.
        exit: The place from which a longer run continues, if the script has passed one since its last update.
        planned_dirs: The directories that the script has named before training, and has created since.
        named_files: The files that are named after one of its initial values.
    """

    checkpoint_id: str
    first_start: ScriptStart
    ending: str
    settings: InitialSettings | None = None
    exit: LoopExit | None = None
    planned_dirs: StoredDirs = field(default_factory=dict)
    named_files: StoredFiles = field(default_factory=dict)

    def export(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return tensors and metadata for `read`."""
        tensors = dict[str, Tensor]()
        values = flatten(asdict(self), POSITION, tensors)
        return tensors, {"values": values, "tensors": describe(tensors, {})}

    @classmethod
    def read(cls, stored: StoredState) -> "Position":
        """Read this rank's position from a checkpoint. All ranks call this together."""
        metadata = stored.facts["plain"][POSITION]
        allocator = Allocator(())
        tensors = {spec["name"]: allocator.allocate(spec, torch.device("cpu")) for spec in metadata["tensors"]}
        stored.read_into(tensors)
        tensors |= {alias: tensors[spec["name"]] for spec in metadata["tensors"] for alias in spec.get("aliases", ())}
        values = _with_loops(unflatten(metadata["values"], tensors))
        values["first_start"] = ScriptStart(**values["first_start"])
        if values.get("settings"):
            values["settings"] = InitialSettings(**values["settings"])
        if values.get("exit"):
            values["exit"] = LoopExit(**_with_loops(values["exit"]))
        return cls(**values)


def _with_loops(place: dict[str, Any]) -> dict[str, Any]:
    return place | {"loops": [LoopPosition(**each) for each in place["loops"]]}
