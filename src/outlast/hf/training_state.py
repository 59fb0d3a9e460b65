"""The training state of one `Trainer.train` call, apart from the model."""

import copy
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import transformers.trainer

from outlast.config.context.launch_context import launch_context
from outlast.core.parallel import Ranks
from outlast.core.parallel.shards import reshard
from outlast.errors import ConfigError
from outlast.hf import fingerprint
from outlast.hf.attributes import TrainerAttributes
from outlast.hf.batches.step_loader import StepLoader
from outlast.hf.batches.trainer_data import TrainerData
from outlast.hf.decisions import LeaderDecisions, has_user_code
from outlast.hf.epochs import EpochHooks
from outlast.hf.state import BestWeights, LogHistory, TrainerCounters
from outlast.hf.step.totals import TrainerTotals
from outlast.hf.subclasses import trl
from outlast.hf.subclasses.trl_buffer import GenerationBuffer
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.utils.patching import replaced


class TrainingState:
    """Creates the stateful objects of a trainer's run, and resets those of its callbacks if the run is reopened.

    Args:
        trainer: The trainer, before `on_train_begin`.
        data: Its data, after the loop has got its loader.
        ranks: The ranks of this group.
        notify: Calls the callbacks' hook of a given name.
        stack: An exit stack that is closed when `train` returns.

    Attributes:
        trl_metrics: The metrics of a TRL trainer, or None.
        generations: The completions of a TRL trainer that generates them before the microbatches, or None.
        best: The copy of the best weights, which exists with `load_best_model_at_end`.
        decisions: Deals with groups and ranks that disagree on when to log, evaluate or save.
        objects: The objects that are checkpointed besides the model. Their order is part of the checkpoint format.
    """

    def __init__(
        self, trainer: Any, data: TrainerData, ranks: Ranks, notify: Callable[[str], Any], stack: ExitStack
    ) -> None:
        self._trainer = trainer
        steps = data.steps
        teacher = trl.moving_teacher(trainer)
        entries = fingerprint.fingerprint_entries(trainer, steps, data.sampling.settings)
        reshard(trainer.model)
        self.trl_metrics = metrics = trl.TrlMetrics(trainer) if trl.has_metrics(trainer) else None
        self.attributes = TrainerAttributes(trainer, steps.dataset)
        self.generations = _generation_buffer(trainer, data, metrics)
        self.totals = TrainerTotals(trainer, metrics, steps.num_microbatches)
        counted = metrics if metrics and metrics.name == "_metrics" else None  # stored counters hold no others
        self._counters = TrainerCounters(trainer, self.totals, counted)
        self._fresh_callbacks = copy.deepcopy(self._counters.state_dict()["callbacks"])
        self.best = None
        if trainer.args.load_best_model_at_end:
            self.best = BestWeights(trainer.model, trainer.state.global_step)
        may_disagree = ranks.any(has_user_code(trainer, self.attributes)) and not launch_context.is_semi_sync
        self.history = LogHistory(trainer, [*filter(None, (self._counters, metrics, self.best))], may_disagree)
        self.decisions = LeaderDecisions(trainer, ranks, self._counters, self.history, metrics)
        stack.enter_context(replaced(transformers.trainer, "speed_metrics", self.history.speed_metrics))
        self.epochs = EpochHooks(trainer, steps, self.attributes, notify)
        self.objects = self._list_objects(steps, entries)
        added = [None if counted else metrics, self.generations, *teacher]
        self.objects += [each for each in added if each is not None]

    def _list_objects(self, steps: StepLoader, entries: FingerprintEntries) -> list[Any]:
        """Return the stateful objects, apart from the last ones, which only some of TRL's trainers have."""
        t = self._trainer
        objects = [t.optimizer, t.lr_scheduler, self._counters, self.history, entries]
        if self.best:
            objects.append(self.best)
        if getattr(t.args, "sync_ref_model", False):
            objects.append(t.ref_model)  # TRL updates it from the model
        objects += [self.epochs.position, self.attributes]
        if not steps.source.is_indexed:
            objects.append(steps.source)
        if t.accelerator.scaler is not None and t.accelerator.scaler.is_enabled():
            objects.append(t.accelerator.scaler)
        return objects

    def reopen(self) -> None:
        """Continue a run that a callback has stopped. As in transformers, callbacks start afresh."""
        self.epochs.position.has_stopped = False
        self.attributes.forget_callbacks()
        if not self._trainer.args.restore_callback_states_from_checkpoint:
            self._counters.load_callbacks(self._fresh_callbacks)


def _generation_buffer(trainer: Any, data: TrainerData, metrics: trl.TrlMetrics | None) -> GenerationBuffer | None:
    """Return the buffer of a TRL trainer that generates its completions before the microbatches."""
    with data.view.generating():
        if not GenerationBuffer.is_needed(trainer):
            return None
    if not metrics:  # each group would serve its own buffer's slices to other microbatches
        raise ConfigError(
            f"survive({type(trainer).__name__}): it buffers completions in a copy of TRL's trainer, as Unsloth's "
            "does: expected TRL's own class or a subclass; use that"
        )
    return GenerationBuffer(trainer, data.steps, metrics)
