"""The training state of a script with its own loops, as the engine sees it.

It has three parts: the objects that `objects.py` has found, the values of the tracker, and a `Position`. Each rank
saves its own. A resume reads the last two at once, but loads the objects only when the loops have reached their
positions, because the code on the way there may change them. That code only gets the weights in advance.
"""

from collections.abc import Callable, Collection, Mapping
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

from outlast.config.context import remedies
from outlast.config.context.loop_plan import Nest
from outlast.core.checkpoint.flat_shards import FLAT_SHARDS, describe_shards
from outlast.core.checkpoint.manager import StateSnapshot
from outlast.core.checkpoint.numerics_version import SCRIPT_NUMERICS
from outlast.core.checkpoint.state_dict import TRAINER_MODEL, StoredState
from outlast.core.checkpoint.tensor_specs import matches
from outlast.core.engine.engine import Engine
from outlast.core.run_dir.run_identity import FROZEN, NUMERICS_KEY, display_name, is_allowed
from outlast.errors import UserError
from outlast.programs.loops.data_parallel import DataParallelState
from outlast.programs.loops.finite_weights import FiniteWeightsCheck
from outlast.programs.loops.objects import Gradients, find_objects
from outlast.programs.loops.other_ranks import check_other_ranks
from outlast.programs.loops.position import POSITION, Position
from outlast.programs.loops.trainer_adapters import find_trainer
from outlast.programs.migrations.tracked_values import deepspeed_internals
from outlast.programs.state.deepspeed_state import DeepSpeedState, tracker_filters
from outlast.programs.state.export_restore import export_state, live_tensors, restore_state
from outlast.programs.state.fingerprint.hyperparameters import short_hash
from outlast.programs.state.object_keys import unique_labels
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.structure_changes import STRUCTURE, StructureChanges
from outlast.programs.state.tracking.stored import KEY as TRACKED
from outlast.programs.state.tracking.tracker import StateTracker
from outlast.utils.messages.startup_notices import SEE_UNCHANGED_LOOP
from outlast.utils.patching import assigned


def script_objects(packages: Collection[str], allow_change: Collection[str], is_manual: bool) -> StatefulObjects:
    """Return the stateful objects of the script that is on the stack, followed by those that outlast adds.

    Raises:
        UserError: One of them can't be saved.
    """
    model, others, leaves = find_objects(packages)
    gradients = Gradients()
    structure = StructureChanges([model, *others], STRUCTURE in allow_change)
    others += [DataParallelState(model), gradients, structure]
    deepspeed = DeepSpeedState(model)
    if deepspeed.engines or deepspeed.partitioned:
        others.append(deepspeed)
    with deepspeed.exposing_partitions():
        objects = StatefulObjects(model, others, were_found=True)
    objects.trained_names |= deepspeed.trained_names()
    gradients.parameters = objects.parameters
    if is_manual:  # no optimizer tells which tensors are trained
        objects.trained_names |= {name for name, p in objects.parameters().items() if p.requires_grad}
        gradients.parameters = lambda: objects.parameters() | leaves
    return objects


def _path_of(model: object, root: nn.Module) -> str:
    """Return the name of a model among a root's modules, or "" unless all of its parameters are stored below that."""
    path = next((name for name, module in root.named_modules() if module is model), "")
    if not path:
        return ""
    own = {id(p) for p in root.get_submodule(path).parameters()}
    names = (name for name, p in root.named_parameters() if id(p) in own)  # a shared one has only its first name
    return path if all(name.startswith(f"{path}.") for name in names) else ""


class ScriptState:
    """Exposes a script's state to the engine, for saving, loading and hashing. See `TrainState`.

    Args:
        engine: The training's engine.
        objects: The result of `script_objects`.
        nest: The loops.
        get_position: Returns the position for a checkpoint.

    Attributes:
        loaded: The position of the checkpoint that the engine has loaded, if any.
        stored: That checkpoint.
        finite_weights: Marks the checkpoints whose weights aren't finite.
        trainer: The adapter of the trainer that has the loops, if one has.
        deepspeed: The script's DeepSpeed engines, if it has any.
    """

    def __init__(
        self, engine: Engine, objects: StatefulObjects, nest: Nest, get_position: Callable[[], Position]
    ) -> None:
        self._engine = engine
        self._nest = nest
        self._get_position = get_position
        self.objects = objects
        objects.ranks = engine.ranks
        objects.initial_device = engine.ranks.device
        may_differ = is_allowed(FROZEN, engine.config.checkpoint.allow_change)
        objects.extra.may_differ = may_differ or engine.config.fault_tolerance.mixed_hardware
        self.tracker = StateTracker(objects, self.tensors, engine.log, engine.config.checkpoint.allow_change)
        self.tracker.see_manual = SEE_UNCHANGED_LOOP
        self.deepspeed = DeepSpeedState(objects.model)
        scope = self.tracker.program.scope
        scope.filters = {**scope.filters, **tracker_filters(), **objects.fsdp1.tracker_filters()}
        scope.skip(self.deepspeed.partitioned.values())  # each is empty, or a copy of the ranks' shards
        self.tracker.program.ignored |= dict.fromkeys(deepspeed_internals(self.deepspeed.engine_names), "")
        self.loaded: Position | None = None
        self.stored: StoredState | None = None
        self._tensors = objects.capture().shared
        self.finite_weights = FiniteWeightsCheck(engine, objects)
        self.trainer = find_trainer(nest[0].module)
        self._trainer_model_path = _path_of(self.trainer.model, objects.model)

    def refresh(self) -> None:
        """Look at the objects again, because the tracker refers to their tensors by name."""
        captured = self.objects.capture()
        self._tensors = captured.shared  # without the gradients, which this would keep alive
        if change := self.objects.unrestorable_change(captured):
            self.tracker.lost.add("the model", f"has another structure, in which {change}")

    def load_weights(self) -> None:
        """Copy the checkpoint's parameters and buffers into those that the models have. All ranks call this together.

        The code between the loops may yet add a layer or a parameter group, or step a scheduler, and would fail if
        that had been loaded already. So all else waits for `load_objects`.
        """
        assert self.stored is not None
        layout = self.stored.facts["layout"]
        names = {*layout["registered"], *layout["constants"]}
        live = {name: t for name, t in live_tensors(self.objects.capture(), names).items() if name in names}
        specs = [spec for spec in layout["tensors"] if spec["name"] in live and matches(live[spec["name"]], spec)]
        self.stored.read_into({spec["name"]: live[spec["name"]] for spec in specs})
        self._discard_gathered_weights()

    def load_objects(self, stored: StoredState) -> None:
        """Load the checkpoint, or an edited copy of it, into the objects. All ranks call this together."""
        # Until 0.7.0, a checkpoint also had FSDP1's gathered `state_dict()`, which only FSDP's own hooks can load.
        with assigned(self.objects.fsdp1, "gathers", FLAT_SHARDS not in stored.facts), self.tracker.program.loading():
            restore_state(self.objects, stored)
        self._discard_gathered_weights()
        self.refresh()

    def _discard_gathered_weights(self) -> None:
        self.objects.fsdp1.discard_gathered_weights()
        self.deepspeed.discard_gathered_weights()

    # TrainState ------------------------------------------------------------------------------------

    def tensors(self) -> dict[str, Tensor]:
        """Return the tensors that training changes, as of the last call to `refresh`."""
        return self._tensors

    replicated_tensors = tensors

    def export(self, *, for_checkpoint: bool = False) -> StateSnapshot:
        """Return this rank's tensors and metadata."""
        self.refresh()
        tensors, metadata = export_state(self.objects, self.objects.capture())
        position, metadata["plain"][POSITION] = self._get_position().export()  # which may add to the tracked values
        tracked_state = self.tracker.state()
        tracked, metadata["plain"][TRACKED] = tracked_state.export()
        metadata |= self.tracker.completeness(tracked_state)
        metadata |= self.finite_weights.on_capture()
        self.tracker.report_saved()
        layout = metadata["layout"]
        omitted = {*layout["parameters"]} - {*layout["registered"], *layout["constants"]}
        layout["omitted"] = {name: h for name, h in self.objects.constants.hashes.items() if name in omitted}
        shards = [*self.objects.fsdp1.flat_shards(), *self.deepspeed.flat_shards()]
        if shards:
            metadata[FLAT_SHARDS] = describe_shards(shards, self.objects.parameters())
        if self._trainer_model_path:
            metadata[TRAINER_MODEL] = self._trainer_model_path
        self.tracker.program.frames.release_values()
        return tensors | tracked | position, metadata

    def load(self, stored: StoredState) -> None:
        """Read a checkpoint's position and tracked values, and keep the rest for `load_objects`.

        Raises:
            UserError: A weight that isn't stored has other values than it had, or sharded state has other ranks.
        """
        if stored.facts["ranks"] != self._engine.ranks.size:
            is_sharded = bool(self.objects.fsdp1.wrappers) or self.deepspeed.is_sharded
            check_other_ranks(self.objects, stored, is_sharded, self._engine.config.checkpoint.allow_change)
        hashes = self.objects.constants.hashes
        changed = [name for name, h in stored.facts["layout"]["omitted"].items() if hashes.get(name) != h]
        name = self._engine.ranks.error(changed[0].removeprefix("model.") if changed else "")
        if name and not self.objects.extra.may_differ:
            raise UserError(
                f"{name} isn't stored, because training hadn't changed it, but it has other values now: load the "
                f"weights with which the run began, or pass {remedies.allow_change([display_name(FROZEN)])}"
            )
        self.loaded = Position.read(stored)
        self.tracker.load(stored)
        self.stored = stored

    def metadata(self) -> dict[str, Any]:
        """Return what the readers of all checkpoints expect, and the commit's round; see `ScriptTraining.finish`."""
        engine = self._engine
        return {"losses": [], "ends": engine.step == engine.total_steps, "round": engine.sync.round}

    def replay_metadata(self) -> dict[str, Any]:
        """Return nothing, because there are no peers."""
        return {}

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """End the run if the checkpoint is its last."""
        self.finite_weights.load_metadata(metadata)
        if metadata["ends"]:
            self._engine.end_run()

    def fingerprint(self) -> dict[str, Any]:
        """Return what a resume must match. The initial state isn't part of that; see `first_start.py`."""
        return dict(self._fingerprint)

    def digest(self) -> str:
        """Return a hash of the weights, the optimizers and the schedulers of all ranks."""
        return self.objects.digest(self.objects.capture())

    @cached_property
    def _fingerprint(self) -> dict[str, Any]:
        optimizers = self.objects.optimizers
        labels = unique_labels([type(each).__name__ for each in optimizers])
        entries: dict[str, Any] = {
            "steps": self._engine.total_steps,
            "units": 1,
            "accumulation": "exact",  # to the audit, this means that a repeated step must have the same loss
            "ranks": self._engine.ranks.size,
            "torch": str(torch.__version__),
            "loops": ", ".join(map(str, self._nest)),
            "optimizers": ", ".join(labels),
            "parameters": f"#{short_hash(f'{name} {[*p.shape]}' for name, p in self.objects.parameters().items())}",
        }
        for label, optimizer in zip(labels, optimizers, strict=True):
            entries |= {f"{label}.{key}": repr(v) for key, v in optimizer.defaults.items() if type(v) in (int, float)}
        return self._engine.ranks.first(entries) | {NUMERICS_KEY: SCRIPT_NUMERICS}
