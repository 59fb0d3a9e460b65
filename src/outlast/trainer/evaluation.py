"""Evaluating a `Trainer`'s model during training: validation loss, text samples and custom metrics.

None of it affects the training state.
"""

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from outlast.core.events import seconds_since
from outlast.core.events.phase_clock import timed_as
from outlast.core.parallel.shards import reshard
from outlast.core.run_dir import checkpoint_files
from outlast.trainer.callbacks import Evaluation, preserve_global_state
from outlast.trainer.corpus.sampler import hash_samples
from outlast.trainer.generation import continue_text
from outlast.trainer.marks import as_non_target
from outlast.trainer.step.trainer_engine import TrainerEngine
from outlast.trainer.step.trainer_type import AnyTrainer

KEPT_LOSSES = 8
"""How many of the lowest validation losses are remembered even if this directory has no checkpoint of their step."""


class Evaluator:
    """Evaluates a trainer's model.

    In synchronous mode, groups share the validation microbatches as part of the following step. After the last step,
    and in semi-synchronous mode, the leader computes all of them.

    Args:
        trainer: The trainer.
        engine: Its engine.
        has_custom_metrics: Whether the trainer overrides `evaluate`.
        fixed_shape: Whether to pad the last validation batch, so that a compiled model sees only one shape.
    """

    def __init__(self, trainer: AnyTrainer, engine: TrainerEngine, has_custom_metrics: bool, fixed_shape: bool) -> None:
        self._trainer = trainer
        self._engine = engine
        self._has_custom_metrics = has_custom_metrics
        self._fixed_shape = fixed_shape
        self.losses: Sequence[tuple[int, float]] = ()
        """The step and validation loss of the checkpoints that `checkpoint.keep_best` chooses from."""

    # Validation ------------------------------------------------------------------------------------

    @property
    def num_microbatches(self) -> int:
        """The number of microbatches in the validation set."""
        return -(-len(self._trainer.validation_samples) // self._trainer.unit_size)

    def fingerprint(self) -> str:
        """Describe the validation data and schedule, on which all groups must agree."""
        trainer = self._trainer
        count = len(self._trainer.validation_samples)
        if not count:
            return "none"
        data_hash = sum(hash_samples(trainer.validation_batch(range(i, i + 1)).numpy(), i) for i in range(count))
        return f"{count} samples with hash {data_hash:x}, every {trainer.config.validation.interval} steps"

    @timed_as("evaluating")
    def microbatch_loss(self, index: int) -> tuple[Tensor, int]:
        """Return the summed loss and the target count of this rank's share of a validation microbatch."""
        trainer = self._trainer
        ranks = self._engine.ranks
        per_rank = trainer.unit_size // ranks.size
        count = len(trainer.validation_samples)
        first = index * trainer.unit_size + ranks.rank * per_rank
        samples = range(min(first, count), min(first + per_rank, count))
        batch = trainer.validation_batch(samples or range(1))  # every rank has to run the collectives
        if self._fixed_shape and len(batch) < per_rank:
            batch = torch.cat((batch, as_non_target(batch[:1]).expand(per_rank - len(batch), -1)))
        with self.evaluating():
            loss, num_targets = trainer.loss_of(batch)
        return (loss, num_targets) if samples else (torch.zeros(()), 0)

    def accumulate(self, unit: int) -> None:
        """Add a validation microbatch's loss to the sums. Its index `unit` follows those of the training ones."""
        trainer = self._trainer
        trainer.sums.add_validation(unit, *self.microbatch_loss(unit - trainer.units))

    def validate(self) -> None:
        """Compute the whole validation loss in this group, and report it."""
        trainer = self._trainer
        for index in range(trainer.units, trainer.units + self.num_microbatches):
            with self._engine.coordinator.busy():
                self.accumulate(index)
        loss = trainer.sums.settle_validation()
        trainer.sums.clear()
        self.report_validation(math.nan if loss is None else loss)

    def report_validation(self, loss: float) -> None:
        """Emit and log the validation loss of the current weights."""
        trainer = self._trainer
        engine = self._engine
        is_finite = math.isfinite(loss)
        samples = len(trainer.validation_samples)
        engine.events.emit("validation", step=engine.step, loss=loss if is_finite else None, samples=samples)
        if is_finite and (engine.step == engine.total_steps or self._is_checkpoint_step()):
            # The best checkpoints may be in the store, or in another group's directory.
            best = [step for step, _ in sorted(self.losses, key=lambda entry: entry[1])[:KEPT_LOSSES]]
            kept = {*checkpoint_files.checkpoint_steps(engine.run_dir), *best}
            self.losses = [*(entry for entry in self.losses if entry[0] in kept), (engine.step, loss)]
        if engine.is_leader_rank():
            trainer.metrics.validation(engine.step, loss)

    def _is_checkpoint_step(self) -> bool:
        engine = self._engine
        interval = self._engine.checkpoints.interval
        if engine.sync.is_synchronous:
            return engine.step > 0 and engine.step % interval == 0
        return engine.reached_multiple(interval)

    # The leader's evaluations ----------------------------------------------------------------------

    def run_due(self, is_last: bool) -> None:
        """Run the validation, text generation and custom metrics that are due after a commit, on the leader group.

        Validation runs here only after the last step and in semi-synchronous mode; otherwise the next step includes it.
        """
        engine = self._engine
        config = self._trainer.config
        is_round_due = not engine.sync.is_synchronous and engine.reached_multiple(config.validation.interval)
        validates_here = self.num_microbatches > 0 and (is_last or is_round_due)
        if validates_here:
            self.validate()
        if config.validation.prompts and (is_last or validates_here or engine.schedule.validates(engine.step)):
            self._generate_samples()
        if self._has_custom_metrics and (is_last or engine.reached_multiple(config.metrics.evaluate_every)):
            self._compute_custom_metrics()

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Context manager for `eval` mode without gradients, with the weights that all groups share."""
        model = self._trainer.model
        in_training_mode = [module for module in model.modules() if module.training]
        model.eval()
        try:
            with self._engine.sync.use_shared_weights(), torch.no_grad():
                yield
        finally:
            reshard(model)
            for module in in_training_mode:
                module.training = True

    @contextmanager
    def _leader_only(self) -> Iterator[None]:
        """Context manager for an evaluation that only the leader group runs.

        Peers wait for it with a timeout, except after the last step. It runs eagerly: its many shapes would evict the
        compiled training graph.
        """
        engine = self._engine
        with ExitStack() as stack:
            timeout_s = None if engine.step < engine.total_steps else math.inf
            stack.enter_context(engine.coordinator.busy("evaluating", timeout_s))
            if self._trainer.config.compile.enable:
                stack.enter_context(torch.compiler.set_stance("force_eager"))
            yield

    @timed_as("evaluating")
    def _generate_samples(self) -> None:
        trainer = self._trainer
        engine = self._engine
        config = self._trainer.config
        limits = config.validation.prompt_tokens, config.training.seq_len
        with self._leader_only(), self.evaluating():
            texts = {p: continue_text(trainer.model, trainer.corpus, p, *limits) for p in config.validation.prompts}
        engine.events.emit("prompts", step=engine.step, texts=texts)
        if engine.is_leader_rank():
            trainer.metrics.samples(engine.step, texts)
        trainer.metrics.restart_clock()

    @timed_as("evaluating")
    def _compute_custom_metrics(self) -> None:
        trainer = self._trainer
        engine = self._engine
        started_at = time.perf_counter()
        with self._leader_only(), preserve_global_state(), self.evaluating():
            values = {str(name): float(value) for name, value in trainer.evaluate().items()}
        values = engine.ranks.first(values)
        as_json = {name: value if math.isfinite(value) else None for name, value in values.items()}
        engine.events.emit("evaluation", step=engine.step, values=as_json, seconds=seconds_since(started_at))
        if engine.is_leader_rank():
            trainer.metrics.evaluation(engine.step, values)
            if trainer.callbacks:
                trainer.callbacks.on_evaluation(Evaluation(engine.step, values))
        trainer.metrics.restart_clock()
