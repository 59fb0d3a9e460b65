"""The parts of a transformers `Trainer` whose changes are tracked, such as a callback's counter."""

from collections.abc import Mapping
from typing import Any

from transformers import PretrainedConfig, PreTrainedModel, Trainer, TrainerControl, TrainerState, TrainingArguments

from outlast.frameworks.subclasses import is_tracked_attribute
from outlast.hf.subclasses.trl import generates_completions
from outlast.programs.migrations.attributes import EarlierFormat
from outlast.programs.state.object_keys import unique_labels
from outlast.programs.state.tracking.tracker import StateTracker


def _is_model_attribute(model: Any, name: str) -> bool:
    """Return whether to track an attribute. Gradient checkpointing and TRL reassign some, without any effect."""
    is_own_method = name == "forward" and getattr(model.forward, "__func__", None) is type(model).forward
    return not (is_own_method or name.startswith(("_require_grads_hook", "_kernels_mode")))


class TrainerAttributes(EarlierFormat):
    """Connects a trainer to the tracker, and reads the attributes in the checkpoints of earlier releases.

    Args:
        trainer: The trainer, before `on_train_begin`.
        dataset: The dataset that its loader reads.

    Attributes:
        callbacks: The tracked callbacks, by name. Those of transformers itself report, or save their own state.
    """

    _outlast_label = "Attributes"
    tracker: StateTracker

    def __init__(self, trainer: Any, dataset: Any) -> None:
        found = [c for c in trainer.callback_handler.callbacks if not type(c).__module__.startswith("transformers.")]
        self.callbacks = dict(zip(unique_labels([type(c).__name__ for c in found]), found, strict=True))
        self._roots = {"trainer": trainer, "args": trainer.args, "collator": trainer.data_collator, "dataset": dataset}
        super().__init__(
            {f"callback {name}": c for name, c in self.callbacks.items()} | self._roots | {"model": trainer.model}
        )

    def attach(self, tracker: StateTracker) -> None:
        """Have a run's tracker cover the trainer. Values are restored after the hooks that create their objects."""
        self.tracker = tracker
        trainer = self._roots["trainer"]
        scope = tracker.program.scope
        callbacks = trainer.callback_handler.callbacks
        tracker.program.roots = tracker.program.roots | self.callbacks | self._roots
        tracker.restores_itself = False
        scope.skip(c for c in callbacks if all(c is not tracked for tracked in self.callbacks.values()))
        tracker.program.ignored |= {"loader.iteration": "", "batch_sampler.sampler.epoch": ""}  # set by `set_epoch`
        tracker.program.roots["state"] = trainer.state
        scope.opaque_types = (TrainerControl,)
        reporters = tuple(
            b for c in callbacks for b in type(c).__mro__ if b.__module__.startswith("transformers.integrations")
        )
        untracked_arguments = {"eval_on_start", "distributed_state"}
        if generates_completions(trainer):  # a peer may copy the state while `RankView.generating` is active
            untracked_arguments.add("gradient_accumulation_steps")
        scope.filters = {
            (Trainer, *reporters): is_tracked_attribute,
            PreTrainedModel: _is_model_attribute,
            PretrainedConfig: lambda _, name: name not in ("architectures", "dtype"),  # set by the group that saves
            TrainerState: lambda _, name: name not in TrainerState.__dataclass_fields__,
            TrainingArguments: lambda _, name: name not in untracked_arguments,
        }

    def forget_callbacks(self) -> None:
        """Discard the loaded attributes of callbacks, so that they start afresh."""
        self.values = {name: values for name, values in self.values.items() if not name.startswith("callback ")}
        self.tracker.forget(self.callbacks)

    def rewind(self, epoch: int, earlier: Mapping[str, Any]) -> None:
        """Assign the values with which an epoch began. `earlier` has them if an earlier release stored the state."""
        self.tracker.restore(epoch)
        for owner, values in earlier.items():
            self._assign(owner, values)

    def _assign(self, path: str, value: Any) -> None:
        for name, each in value.items():
            super()._assign(f"{path}.{name}", each)
