"""`survive`, which makes a `transformers.Trainer` or any subclass fault-tolerant.

    from outlast.hf import survive

    survive(trainer).train()

The trainer keeps its own loop. Each optimizer step is a step of `outlast.run`, whose `gradient_accumulation_steps`
microbatches the groups divide among them. Everything that follows (clipping, optimizer, scheduler, callbacks, logging,
evaluation, saving) is the update, which every group makes. The trainer and its callbacks see the leader as the main
process.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any, cast

import torch
from torch import nn
from transformers import Trainer

from outlast.config.context.launch_context import launch_context
from outlast.core.events.phase_clock import timed_as
from outlast.core.parallel.shards import reshard
from outlast.errors import ConfigError, UserError, exit_for_error, exit_on_user_error
from outlast.frameworks.mixins import mix_in, remove_mixin
from outlast.frameworks.rejection import reject_unsupported
from outlast.frameworks.run_options import normalize_options
from outlast.frameworks.starting_point import run_dir_in
from outlast.hf import evaluation
from outlast.hf.batches.ddp_loader import grouping_by_length
from outlast.hf.internals import TrainerOverrides, check_private_api, last_checkpoint
from outlast.hf.session import Session
from outlast.hf.sharding import FsdpSharding, deepspeed_rejection
from outlast.hf.starting_point import StartingPoint, choose_run_dir
from outlast.hf.step import fused_backward
from outlast.hf.step.microbatches import Placeholder
from outlast.hf.subclasses import embedding_trainers, trl
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.processes.rank_env import RankEnv


def survive[T: Trainer](trainer: T, **options: Any) -> T:
    """Make a trainer's `train()` fault-tolerant, and return the trainer.

    Args:
        trainer: A `transformers.Trainer` that is ready to train.
        options: Arguments of `outlast.run`, such as `checkpoint_every`, `recheck` and `check`. By default,
            `accumulate_in_backward` is on if the model isn't small and no custom code could use `p.grad`.
            There are two more. `reproducible=False` declares that rewards or losses depend on something outside the
            run, such as a judge on a server. `prompts_per_item` is how many prompts a TRL trainer generates for at
            once; the default is enough for one microbatch.

    Raises:
        SystemExit: The trainer has a setting that isn't supported. One line names it.
    """
    with exit_on_user_error():
        check_private_api()
        batch_multiplier()
        _check_supported(trainer)
        fused_backward.check_start(trainer, options)
        trl.check_supported(trainer, options)
        embedding_trainers.check_supported(trainer)
        sharding = FsdpSharding.of(trainer)
    attributes = {"_run_options": normalize_options(options), "_sharding": sharding, "_num_runs": 0}
    _attach(trainer, attributes | {"_evaluator_metrics": embedding_trainers.EvaluatorMetrics()})
    return trainer


def detach(trainer: Any) -> Callable[[Any], None] | None:
    """Give a trainer its own class back, and return a function that takes the trainer and undoes that.

    Followers, sharded models and groups of several ranks need the mixin to evaluate and to save. For those, do nothing
    and return None.
    """
    if trainer.args.process_index or trainer._sharding or RankEnv.from_env().size > 1:
        return None
    attributes = remove_mixin(trainer)
    if train := attributes.pop("_instance_train"):
        trainer.train = train
    return partial(_attach, attributes=attributes)


def _attach(trainer: Any, attributes: Mapping[str, Any]) -> None:
    mix_in(trainer, FaultTolerantMixin)
    trainer._disable_distributed()
    vars(trainer).update(attributes, _instance_train=vars(trainer).pop("train", None))


def _check_supported(trainer: Any) -> None:
    """Raise a `ConfigError` for the first unsupported setting of a trainer."""
    args = trainer.args
    launch = f"outlast launch --ranks-per-group {args.n_gpu}"
    unsupported = {
        "survive was already called on this trainer": isinstance(trainer, FaultTolerantMixin),
        "auto_find_batch_size=True lets each group find a different batch size: set per_device_train_batch_size": (
            args.auto_find_batch_size
        ),
        f"the trainer sees {args.n_gpu} GPUs, but each process must use one: start the script with `{launch}`": (
            args.n_gpu > 1
        ),
        deepspeed_rejection(trainer): trainer.is_deepspeed_enabled,
    }
    reject_unsupported(trainer, unsupported)


class FaultTolerantMixin(TrainerOverrides):
    """The mixin that `survive` adds to a `Trainer`, to route its training loop through `outlast.run`."""

    _run_options: dict[str, Any]
    _evaluator_metrics: embedding_trainers.EvaluatorMetrics
    _instance_train: Callable[..., Any] | None
    """A `train` that was assigned to the object, as by Unsloth. Left there, it would bypass this mixin's."""
    _num_runs: int
    """The number of earlier `train` calls. Each call has a separate run."""

    def train(self, resume_from_checkpoint: str | bool | None = None, *args: Any, **kwargs: Any) -> Any:
        """Train as `Trainer.train` does, resuming automatically from the run's newest checkpoint.

        Args:
            resume_from_checkpoint: The path of a transformers checkpoint to start a new run from, or True for the
                newest. An existing run resumes from its own checkpoint, which is at least as new, even if a callback
                has stopped it.
            args: Passed to `Trainer.train`.
            kwargs: Passed to `Trainer.train`.
        """
        if self._session:  # `_instance_train` has called the class's method
            return super().train(resume_from_checkpoint, *args, **kwargs)
        launch_context.place_training(run_dir_in(str(self.args.output_dir)), is_custom_loop=False)
        context = launch_context.training_context(self._run_options)
        last = last_checkpoint(self.args.output_dir)
        requested = last if resume_from_checkpoint is True else resume_from_checkpoint or None
        run_dir = context.run_dir or choose_run_dir(str(self.args.output_dir), requested, last, self._num_runs)
        tracker_ids = self._new_tracker_ids(context.plan.config.checkpoint.store)
        with exit_on_user_error():
            starting_point = StartingPoint(run_dir, context, requested, tracker_ids)
        seed = torch.initial_seed()
        with (
            ExitStack() as stack,
            self._without_empty_data_warning(),
            self._shared_trackers(starting_point.tracker_ids),
        ):
            self._session = session = Session(self, context, starting_point, resume_from_checkpoint or False, stack)
            try:
                return (self._instance_train or super().train)(starting_point.checkpoint, *args, **kwargs)
            except UserError as e:
                if session.run:  # the run reports it, and tells its peers
                    raise
                raise exit_for_error(e) from None
            finally:
                self._session = None
                self._num_runs += session.run is not None
                torch.default_generator.manual_seed(seed)  # accelerate derives the next call's sample order from it

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> Any:
        """Exit with an error, because a search needs a separate run for each trial."""
        raise exit_for_error(
            ConfigError(
                "hyperparameter_search isn't supported, because each trial needs its own run: call it on a trainer "
                "without survive()"
            )
        )

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        assert self._session
        self._session.data.before_loader()
        return super()._inner_training_loop(*args, **kwargs)

    def get_train_dataloader(self) -> Any:
        """Return the trainer's DataLoader, wrapped to yield steps if the training loop is the caller."""
        if not self._session:
            return super().get_train_dataloader()
        data = self._session.data
        with data.view.counting_all_ranks(), grouping_by_length(self, data.sampling.num_ranks):
            loader = super().get_train_dataloader()
        return data.view.loader(data.wrap(loader) if data.wants_loader else loader)

    def get_total_train_batch_size(self, args: Any) -> int:
        """Return the number of samples in a step, on all ranks together."""
        return super().get_total_train_batch_size(args) * (self._session.data.view.num_ranks if self._session else 1)

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> tuple[list[Any], Any]:
        """Return dummy batches for the next step; the real batches are loaded when they are computed."""
        if self._session is None:
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        step = next(epoch_iterator, None)
        return ([] if step is None else self._session.microbatches.begin_step(step, num_batches)), None

    def training_step(self, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Compute this group's microbatches up to the position of the dummy batch `inputs` in the step."""
        if self._session is None or not isinstance(inputs, Placeholder):
            return super().training_step(model, inputs, *args, **kwargs)
        self._session.microbatches.advance(model, inputs)
        if inputs.is_last:
            self._session.end_microbatches()
        return torch.zeros((), device=self.args.device)

    def compute_loss(self, *args: Any, **kwargs: Any) -> Any:
        """Return the trainer's loss, divided by the accumulation steps if transformers fails to average it."""
        loss = super().compute_loss(*args, **kwargs)
        return self._session.microbatches.computer.corrected(loss) if self._session and self._session.run else loss

    def floating_point_ops(self, inputs: Any) -> int:
        """Return the estimated FLOPs of a batch, or 0 for a dummy batch: real batches are counted separately."""
        return 0 if isinstance(inputs, Placeholder) else super().floating_point_ops(inputs)

    def log(self, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        """Log as the trainer does. What a microbatch logs is logged by all groups, in microbatch order."""
        if not (self._session and self._session.run and self._session.microbatches.computer.defer_log(logs)):
            super().log(logs, *args, **kwargs)

    @timed_as("evaluating")
    def evaluation_loop(self, *args: Any, **kwargs: Any) -> Any:
        """Evaluate, then reshard the model. During training, the groups divide the batches."""
        session = self._session
        run = session and session.run
        try:
            with evaluation.dividing(self, run, session.metrics.is_scheduled) if session and run else nullcontext():
                output = super().evaluation_loop(*args, **kwargs)
        finally:
            reshard(cast(nn.Module, self.model))
        self._evaluator_metrics.share(self, output.metrics or {})
        return output

    def prediction_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run an evaluation step, with this process as the main process."""
        with self._as_main_process(), self._session.data.view.generating() if self._session else nullcontext():
            return super().prediction_step(*args, **kwargs)
