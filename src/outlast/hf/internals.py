"""Overrides of private methods of `transformers.Trainer`. Tested with transformers 4.57 and 5.27."""

import logging
import socket
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import transformers
from accelerate.utils import DistributedType
from torch import Tensor
from transformers import ProgressCallback, Trainer
from transformers.trainer_utils import get_last_checkpoint

from outlast.frameworks.monitors import monitor_of_transformers
from outlast.frameworks.rejection import check_version
from outlast.hf.decisions import FLAGS
from outlast.hf.session import Session
from outlast.hf.sharding import FsdpSharding, accelerate_states
from outlast.utils.default_env import default_env_vars
from outlast.utils.patching import replaced

METHODS = (
    *("_determine_best_metric", "_load_best_model", "_load_from_checkpoint", "_load_optimizer_and_scheduler"),
    *("_maybe_log_save_evaluate", "_save_checkpoint", "get_batch_samples", "_inner_training_loop", "_prepare_inputs"),
    "_evaluate",
)
"""The methods of `Trainer` that its loop calls and that the integration overrides."""
ATTRIBUTES = ("_globalstep_last_logged", "_total_loss_scalar", "current_flos", "current_gradient_accumulation_steps")
"""The attributes that the trainer's loop maintains and that the integration reads or sets."""


def check_private_api() -> None:
    """Check that the installed transformers has the private methods and attributes that the integration uses.

    Raises:
        ConfigError: One is missing.
    """
    source = Path(str(transformers.trainer.__file__)).read_text(encoding="utf-8")
    missing = [name for name in METHODS if not hasattr(Trainer, name)]
    missing += [name for name in ATTRIBUTES if f"self.{name}" not in source]
    check_version("transformers", transformers.__version__, (f"Trainer.{name}" for name in missing))


def last_checkpoint(output_dir: str | None) -> str | None:
    """Return the newest transformers checkpoint in an output directory, if any."""
    return get_last_checkpoint(output_dir) if output_dir and Path(output_dir).is_dir() else None


class TrainerOverrides(Trainer):
    """Adapts the logging, checkpointing and process identity of a `Trainer` to a fault-tolerant run."""

    _session: Session | None = None
    """The session of the current `train` call."""
    _sharding: FsdpSharding | None
    """How the model is sharded across the group's ranks, if it is."""
    current_gradient_accumulation_steps = 1

    def _maybe_log_save_evaluate(self, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:  # pyright: ignore
        """Log, save and evaluate as `Trainer` does after each step and epoch, using the loss of all groups."""
        session = self._session
        assert session and session.run
        session.run.end_update()
        tr_loss.fill_(session.state.totals.loss)  # even if this process made no step, for the final mean loss
        if session.skips_epoch_end:
            for name in FLAGS:
                setattr(self.control, name, False)
        else:
            session.state.decisions.share_with_ranks()
            with self._evaluated_weights(session):
                super()._maybe_log_save_evaluate(tr_loss, *args, **kwargs)
            session.state.totals.loss = float(tr_loss)
        session.after_log_save_evaluate()
        tr_loss.fill_(session.state.totals.loss)  # the run's last quorum may have brought the leader's

    def _evaluate(self, *args: Any, **kwargs: Any) -> Any:
        """Make a scheduled evaluation, whose result on every process has the main process's metrics."""
        session = self._session
        if not (session and session.run):
            return super()._evaluate(*args, **kwargs)
        with session.metrics.scheduled():
            metrics = super()._evaluate(*args, **kwargs)
        session.state.decisions.share_with_ranks()  # `on_evaluate` may have asked for a checkpoint
        return metrics

    def _determine_best_metric(self, metrics: dict[str, float], *args: Any, **kwargs: Any) -> bool:
        """Report a scheduled evaluation to the run. `on_evaluate` would also see those that a callback makes."""
        session = self._session
        if session and session.run and session.steps.current and metrics:
            session.run.report_evaluation(session.steps.current, metrics, *monitor_of_transformers(self))
        return super()._determine_best_metric(metrics, *args, **kwargs)

    def _evaluated_weights(self, session: Session) -> AbstractContextManager[None]:
        """Return a context manager in which a due evaluation and its checkpoint see the weights that groups share.

        So does a checkpoint without an evaluation, if it is due at the end of a round.
        """
        assert session.run
        shared = session.run.shared_weights
        if self.args.eval_strategy != "no":
            shared.expect_evaluation()
        if not (self.control.should_evaluate and session.context.is_semi_sync):
            ends_round = self.control.should_save and shared.end_round()
            return shared.swapped_in(evaluates=False) if ends_round else nullcontext()
        getattr(self.optimizer, "eval", lambda: None)()  # schedule-free: the next step undoes this on the local weights
        return shared.swapped_in()

    def _save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Write a transformers checkpoint on the leader group, and have the run checkpoint the step too."""
        self.store_flos()  # the writer calls this too, and all groups must keep the same counters
        if self._session and self._session.run:
            self._session.checkpoint_dirs.on_save()
            self._session.run.request_checkpoint()
            if self._is_leader_group():
                with self._session.checkpoint_dirs.writing(self.state.global_step):
                    self._write_checkpoint(*args, **kwargs)
        elif self.is_world_process_zero():
            self._write_checkpoint(*args, **kwargs)

    def _write_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Call the trainer's own `_save_checkpoint`. All ranks of the group call this together."""
        with self._on_ranks():
            super()._save_checkpoint(*args, **kwargs)

    def _save_rng_state(self, output_dir: str) -> None:
        """Save the RNG state. The ranks of a replicated model would all write one file, so only rank 0's is kept."""
        with (
            nullcontext(output_dir) if self._sharding or self.is_world_process_zero() else TemporaryDirectory() as path
        ):
            super()._save_rng_state(path)

    def _is_leader_group(self) -> bool:
        """Return whether this process belongs to the leader group."""
        return bool(self._session and self._session.run and self._session.run.is_leader_group)

    def _on_ranks(self, *, reads: bool = False) -> AbstractContextManager[None]:
        """Return a context manager in which accelerate sees the group's ranks if the model is sharded, else a no-op."""
        return self._sharding.ranks(reads=reads) if self._sharding else nullcontext()

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """Save the model. All ranks of the group call this together."""
        with self._on_ranks():
            super().save_model(*args, **kwargs)

    def _load_from_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Load the model from a transformers checkpoint, on every group."""
        with self._on_ranks(reads=True):
            super()._load_from_checkpoint(*args, **kwargs)

    def _load_optimizer_and_scheduler(self, *args: Any, **kwargs: Any) -> None:
        """Load the optimizer and scheduler from a transformers checkpoint, on every group."""
        with self._on_ranks(reads=True):
            super()._load_optimizer_and_scheduler(*args, **kwargs)

    def _load_best_model(self) -> None:
        """Restore the best weights from memory, and save them if their checkpoint was lost with an earlier leader."""
        session = self._session
        if not (session and session.run and session.state.best and session.checkpoint_dirs.has_best_weights):
            with self._on_ranks(reads=True):
                super()._load_best_model()
            return
        best = session.state.best
        best.restore()
        if self._is_leader_group():
            session.checkpoint_dirs.write_best_if_lost()
        # Only a subclass's override is left to run. If it reads the checkpoint itself, a follower's host may lack that.
        with self._on_ranks(reads=True), replaced(Trainer, "_load_best_model", lambda _: best.restore()):
            with nullcontext() if self._is_leader_group() else suppress(OSError):
                super()._load_best_model()

    def _disable_distributed(self) -> None:
        """Make transformers and accelerate see a single process: the run divides microbatches among ranks itself."""
        for state in accelerate_states(self):
            state.distributed_type = DistributedType.NO
            state.num_processes = 1

    def _set_process_index(self, index: int) -> None:
        """Set the process index that transformers, accelerate, TRL and the script see. 0 is the main process."""
        for state in accelerate_states(self):
            state.process_index = state.local_process_index = index

    @contextmanager
    def _as_main_process(self) -> Iterator[None]:
        """Context manager that sets the process index to 0, because TRL slices gathered values by that index."""
        index = self.args.process_index
        self._set_process_index(0)
        try:
            yield
        finally:
            self._set_process_index(index)

    def _start_reporting(self) -> None:
        """Initialize the reporting callbacks of a new leader. They check for the main process only once."""
        for callback in self.callback_handler.callbacks:
            if isinstance(callback, ProgressCallback) and callback.training_bar is None:  # closed at the end
                callback.on_train_begin(self.args, self.state, self.control)
            # Weights & Biases and similar callbacks initialize themselves again with the next log line.
            # TRL's teacher callbacks have a flag of the same name.
            if getattr(callback, "_initialized", False) and not type(callback).__module__.startswith(
                "trl.experimental"
            ):
                vars(callback)["_initialized"] = False

    def _new_tracker_ids(self, store: str) -> dict[str, str]:
        """Generate a TensorBoard directory name and a Weights & Biases run id for a new run."""
        run_name = f"{time.strftime('%b%d_%H-%M-%S')}_{socket.gethostname()}"  # the default format of transformers
        if store:  # a new host must continue the log
            run_name = f"{Path(store).name}-{uuid.uuid5(uuid.NAMESPACE_URL, store).hex[:6]}"
        directory = getattr(self.args, "logging_dir", None) or f"{self.args.output_dir}/runs/{run_name}"
        return {"tensorboard": directory, "wandb": uuid.uuid4().hex[:12]}

    @contextmanager
    def _shared_trackers(self, tracker_ids: Mapping[str, str]) -> Iterator[None]:
        """Context manager in which TensorBoard and Weights & Biases see one run, whichever group is the leader."""
        if hasattr(self.args, "logging_dir"):  # transformers 4
            vars(self.args)["logging_dir"] = tracker_ids["tensorboard"]
        for callback in self.callback_handler.callbacks:
            if getattr(callback, "logging_dir", "") is None:
                vars(callback)["logging_dir"] = tracker_ids["tensorboard"]
        with default_env_vars(WANDB_RUN_ID=tracker_ids["wandb"], WANDB_RESUME="allow"):
            yield

    @contextmanager
    def _without_empty_data_warning(self) -> Iterator[None]:
        """Context manager that hides the warning about an empty dataset, which a finished run would trigger."""

        def is_kept(record: logging.LogRecord) -> bool:
            return "not to be a single sample" not in str(record.msg)

        logger = logging.getLogger("transformers.trainer")
        logger.addFilter(is_kept)
        try:
            yield
        finally:
            logger.removeFilter(is_kept)
