"""A trainer's counters, log history and best weights, as stateful objects for `outlast.run`."""

import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers.trainer_callback import ExportableState, TrainerControl
from transformers.trainer_utils import speed_metrics

from outlast.frameworks.relocation import WORKING_DIR, relocate, replace_dirs, working_dir
from outlast.frameworks.subclasses import is_user_class
from outlast.hf.step.totals import TrainerTotals
from outlast.hf.subclasses.trl import TrlMetrics
from outlast.programs.effects.buffers.recorder import running_statistics
from outlast.programs.state.object_keys import unique_labels
from outlast.programs.state.stateful_objects import SummarizedState

_BLOCK = 1000
"""Log entries per call of `json.dumps`, which holds the GIL and so keeps this process from answering its peers."""
_STEP = "step of the weights"


class TrainerCounters:
    """Checkpoints the trainer's counters (step, epoch, tokens, loss) and callback states."""

    _outlast_label = "Counts"
    names = ("global_step", "epoch", "num_input_tokens_seen", "total_flos", "best_metric", "best_global_step")

    def __init__(self, trainer: Any, totals: TrainerTotals, metrics: TrlMetrics | None) -> None:
        self._trainer = trainer
        self._totals = totals
        self._metrics = metrics

    def state_dict(self) -> dict[str, Any]:
        """Return the trainer's counters, callback states and TRL metrics."""
        t = self._trainer
        return {
            **{name: getattr(t.state, name, None) for name in self.names},
            "flos": t.current_flos,
            "loss": self._totals.loss,
            "total loss": t._total_loss_scalar,
            "last logged": t._globalstep_last_logged,
            "callbacks": [callback.state()["attributes"] for callback in _exportable_callbacks(t)],
            "metrics": self._metrics.state_dict() if self._metrics else None,
        }

    def without_user_callbacks(self) -> dict[str, Any]:
        """Return a state that leaves the user's callbacks alone when it is loaded. The tracker covers those."""
        state = self.state_dict()
        pairs = zip(_exportable_callbacks(self._trainer), state["callbacks"], strict=True)
        return state | {"callbacks": [{} if is_user_class(type(c)) else attributes for c, attributes in pairs]}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the trainer's counters, callback states and TRL metrics."""
        t = self._trainer
        vars(t.state).update({name: values[name] for name in self.names})
        t.current_flos = values["flos"]
        self._totals.loss = values["loss"]
        t._total_loss_scalar = values["total loss"]
        t._globalstep_last_logged = values["last logged"]
        self.load_callbacks(values["callbacks"])
        if self._metrics:
            self._metrics.load_state_dict(values["metrics"])

    def load_callbacks(self, states: list[dict[str, Any]]) -> None:
        """Restore the saved attributes of `ExportableState` callbacks, tolerating added or removed callbacks."""
        callbacks = _exportable_callbacks(self._trainer)
        for callback, attributes in zip(callbacks, states, strict=False):
            if len(callbacks) == len(states) or attributes.keys() == callback.state()["attributes"].keys():
                vars(callback).update(attributes)


def _exportable_callbacks(trainer: Any) -> list[Any]:
    """Return the callbacks that export their state, such as `EarlyStoppingCallback`."""
    callbacks = trainer.callback_handler.callbacks
    return [c for c in callbacks if isinstance(c, ExportableState) and not isinstance(c, TrainerControl)]


class LogHistory(SummarizedState):
    """The trainer's log history and its callbacks' arguments. They contain timings and paths, so groups may differ.

    The history is serialized from the trainer's list when a checkpoint or a peer needs it, so edits to it are kept.

    Args:
        trainer: The trainer that was passed to `survive`.
        dependents: The other stateful objects that logging, evaluating and saving change.
        may_disagree: The value of that attribute in a new run.

    Attributes:
        may_disagree: Whether the groups may decide differently when to log, evaluate and save, so that `dependents`
            aren't compared. A run keeps its first value, on which its digests depend.
        saved_step: The step of the last checkpoint that the trainer has saved in this run, or 0.
    """

    _outlast_label = "History"

    def __init__(self, trainer: Any, dependents: Sequence[Any], may_disagree: bool) -> None:
        self._trainer = trainer
        self._dependents = dependents
        self._set_may_disagree(may_disagree)
        self._entries = list[Any]()
        self._began_at = time.time()
        self._earlier_s = 0.0
        self._cwd = working_dir()
        self._output_dir = str(Path(trainer.args.output_dir).absolute())
        self.saved_step = 0

    def _set_may_disagree(self, may_disagree: bool) -> None:
        self.may_disagree = may_disagree
        for each in self._dependents:
            each.compared = not may_disagree

    def speed_metrics(self, split: str, start_time: float, *args: Any, **kwargs: Any) -> dict[str, float]:
        """Call transformers' function, with the time that earlier processes have spent on the steps that it counts."""
        earlier_s = self._earlier_s if split == "train" else 0.0
        return speed_metrics(split, start_time - earlier_s, *args, **kwargs)

    def summary(self) -> dict[str, Any]:
        """Return the history's length, and the current step's entries as JSON text."""
        state = self._trainer.state
        self._entries = entries = state.log_history
        recent = entries[_first_of_step(entries, state.global_step) :]
        return {
            "length": len(entries),
            "runtime_s": time.time() - self._began_at + self._earlier_s,
            "step": state.global_step,
            "recent": json.dumps(recent, default=_as_json) if recent or not _ends_without_step(entries) else None,
            "best_model_checkpoint": state.best_model_checkpoint,
            WORKING_DIR: self._cwd,
            "saved_step": self.saved_step,
        }

    def expand(self, summary: Mapping[str, Any]) -> dict[str, Any]:
        """Return the history as JSON text, without the entries that were logged after the summary."""
        entries = self._entries[: summary["length"]]
        blocks = (entries[start : start + _BLOCK] for start in range(0, len(entries), _BLOCK))
        text = f"[{', '.join(json.dumps(block, default=_as_json)[1:-1] for block in blocks)}]"
        return {
            "log_history": text,
            "runtime_s": summary["runtime_s"],
            "best_model_checkpoint": summary["best_model_checkpoint"],
            WORKING_DIR: summary[WORKING_DIR],
            "saved_step": summary["saved_step"],
            "may disagree": self.may_disagree,
            "callback arguments": {name: _arguments(c) for name, c in self._callbacks().items()},
        }

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the history, or replace the entries of the last step with those in a peer's summary."""
        state = self._trainer.state
        state.best_model_checkpoint = self._relocated(values["best_model_checkpoint"], values.get(WORKING_DIR))
        self.saved_step = values.get("saved_step", 0)  # releases up to 0.4.0 didn't store it
        if "runtime_s" in values:  # earlier releases didn't store it
            self._earlier_s = values["runtime_s"] - (time.time() - self._began_at)
        if "log_history" in values:
            state.log_history = json.loads(values["log_history"])
            self._set_may_disagree(values.get("may disagree", False))  # releases up to 0.6.0 didn't store it
        elif values["recent"] is not None:
            state.log_history[_first_of_step(state.log_history, values["step"]) :] = json.loads(values["recent"])
        if self._trainer.args.restore_callback_states_from_checkpoint:
            for name, callback in self._callbacks().items():
                if (stored := values.get("callback arguments", {}).get(name)) not in (None, _arguments(callback)):
                    attributes = callback.state()["attributes"]  # `TrainerCounters` has restored them
                    vars(callback).update(vars(type(callback)(**json.loads(stored))) | attributes)

    def _relocated(self, checkpoint: str | None, old_cwd: str | None) -> str | None:
        """Return the path that a checkpoint from another working directory has in this one."""
        if not checkpoint:
            return checkpoint
        saved_dir = str(Path(checkpoint).parent)
        new_dir = relocate(saved_dir, self._output_dir, old_cwd, self._cwd, [checkpoint])
        return replace_dirs(checkpoint, {saved_dir: new_dir})

    def _callbacks(self) -> dict[str, Any]:
        callbacks = _exportable_callbacks(self._trainer)
        return dict(zip(unique_labels([type(c).__name__ for c in callbacks]), callbacks, strict=True))


def _arguments(callback: Any) -> str | None:
    """Return a callback's constructor arguments as JSON text, or None if transformers couldn't save them either."""
    try:
        return json.dumps(callback.state().get("args", {}))
    except (TypeError, ValueError):
        return None


def _first_of_step(entries: Sequence[Any], step: int) -> int:
    """Return the position from which all entries belong to the given step."""
    start = len(entries)
    while start and isinstance(entry := entries[start - 1], dict) and entry.get("step") == step:
        start -= 1
    return start


def _ends_without_step(entries: Sequence[Any]) -> bool:
    """Return whether user code has appended an entry that hides which entries belong to the current step."""
    return bool(entries) and not (isinstance(entries[-1], dict) and "step" in entries[-1])


def _as_json(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)


class BestWeights:
    """An in-memory copy of the weights for `load_best_model_at_end`, whose checkpoint may be lost with the leader.

    It includes BatchNorm's running statistics, unless the checkpoint would hold only a PEFT adapter.

    Args:
        model: The model.
        step: The trainer's current step.
    """

    _outlast_label = "Best"
    compared = True
    followed = False

    def __init__(self, model: nn.Module, step: int) -> None:
        self._model = model
        self._step = step
        self._weights = dict(model.named_parameters())
        self._best = dict[str, Tensor]()
        self.track()

    def track(self) -> None:
        """Copy the trainable parameters that aren't among the best weights yet, such as newly unfrozen ones."""
        for name, p in self._weights.items():
            if p.requires_grad and name not in self._best:
                self._best[name] = p.detach().clone()

    @torch.no_grad()
    def save(self, step: int) -> None:
        """Record the present weights, which are those of the trainer's `step`, as the best."""
        self._step = step
        tensors = self._weights | self._statistics()
        for name, best in self._best.items():
            best.copy_(tensors[name])
        self._best |= {name: t.clone() for name, t in self._statistics().items() if name not in self._best}

    def is_of_step(self, step: int) -> bool:
        """Return whether these are the best checkpoint's weights. A group that hasn't saved that step has others."""
        return self.compared or step == self._step

    @torch.no_grad()
    def restore(self) -> None:
        """Copy the best weights into the model."""
        tensors = self._weights | self._statistics()
        for name, best in self._best.items():
            tensors[name].copy_(best)

    def state_dict(self) -> dict[str, Any]:
        """Return the best weights by name, and their step if it may differ between groups."""
        return self._best if self.compared else self._best | {_STEP: self._step}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the best weights."""
        values = dict(values)
        self._step = values.pop(_STEP, self._step)
        best = self._best
        tensors = self._weights | self._statistics()
        self._best = {name: best[name] if name in best else torch.empty_like(tensors[name]) for name in values}
        for name, weights in values.items():
            self._best[name].copy_(weights)

    def _statistics(self) -> dict[str, Tensor]:
        return {} if hasattr(self._model, "peft_config") else running_statistics({"model": self._model})
