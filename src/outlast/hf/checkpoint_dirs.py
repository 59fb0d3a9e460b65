"""The `checkpoint-N` directories that transformers writes, which a run may have lost with a leader or a host."""

import dataclasses
import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from transformers import trainer_utils
from transformers.trainer import TRAINER_STATE_NAME

from outlast.core.parallel import Ranks
from outlast.errors import UnsavedError, exit_for_error
from outlast.hf.state import BestWeights, LogHistory
from outlast.launch.outputs import trainer_checkpoints
from outlast.launch.outputs.selection import INCOMPLETE_PREFIX
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.log import logger
from outlast.utils.patching import assigned


class CheckpointDirs:
    """Tracks the best and the last checkpoint of one `Trainer.train` call, and writes them again if they are lost.

    Args:
        trainer: The trainer, after it has loaded the checkpoint from which the run has started, if any.
        training: The number of the program's training.
        ranks: The ranks of this group.
        history: Holds the step of the last checkpoint.
        best_weights: The copy of the best weights, which exists with `load_best_model_at_end`.
    """

    def __init__(
        self, trainer: Any, training: int, ranks: Ranks, history: LogHistory, best_weights: BestWeights | None
    ) -> None:
        self._trainer = trainer
        self._ranks = ranks
        self._history = history
        self._best_weights = best_weights
        self._output_dir = Path(trainer.args.output_dir)
        self._first_step = trainer.state.global_step
        self._training = training
        self._has_saved = False
        self._written = set[Path]()
        """The checkpoints that this process has completed."""
        trainer_checkpoints.note_location(self._output_dir, "checkpoint-*")

    def on_save(self) -> None:
        """Record that the trainer saves the current step. Followers call this too, as any may lead at the end."""
        state = self._trainer.state
        self._history.saved_step = state.global_step
        self._has_saved = True
        if state.best_global_step == state.global_step:
            self._note_best()  # the store must drop this one, also if another host has uploaded it
            state.best_model_checkpoint = str(self._path(state.global_step))
            if self._best_weights:
                self._best_weights.save(state.global_step)

    def on_becoming_leader(self) -> None:
        """Have this host upload the best checkpoint if the store lacks it, as when the run continues a plain one."""
        if self._best and self._is_own(self._best):
            trainer_checkpoints.adopt(self._best)
        self._note_best()

    @contextmanager
    def writing(self, step: int, clears: bool = True) -> Iterator[None]:
        """Context manager in which all ranks of the leader group write a checkpoint.

        It first removes those that a killed leader has left incomplete and, with `clears`, any of the same step.
        """
        path = self._path(step)
        is_leader = self._trainer.is_world_process_zero()
        if is_leader:
            self._output_dir.mkdir(parents=True, exist_ok=True)
            with own_writes():
                if clears:
                    _marker(path).touch()
                for marker in [*self._output_dir.glob(f"{INCOMPLETE_PREFIX}*")]:
                    shutil.rmtree(marker.with_name(marker.name.removeprefix(INCOMPLETE_PREFIX)), ignore_errors=True)
                    marker.unlink(missing_ok=True)
                _marker(path).touch()
        self._ranks.any(False)  # a barrier
        with trainer_checkpoints.writing(path):
            yield
        self._ranks.any(False)
        self._written.add(path)
        if is_leader:
            with own_writes():
                _marker(path).unlink(missing_ok=True)
        self._note_best()

    def on_resume(self) -> None:
        """Write the checkpoint of the resumed step if its upload was cut off. The leader group's ranks call this."""
        step = self._history.saved_step
        if not step or step != self._trainer.state.global_step:
            return
        path = self._path(step)
        if self._ranks.first(not self._is_own(path) if path == self._best else self._is_incomplete(path)):
            self._write_again(step)

    def _write_again(self, step: int) -> None:
        # The trainer has already applied its limit in that step, and a later training may have saved here since.
        with self.writing(step, clears=False), assigned(self._trainer.args, "save_total_limit", None):
            self._trainer._write_checkpoint(self._trainer.model_wrapped, None)
        if self._trainer.is_world_process_zero():
            logger.info(f"saved {self._path(step)} again, because this host had no complete copy from this run")

    def on_end(self) -> None:
        """Write the last step's checkpoint if this host lacks it, and report those that can't be written again.

        All ranks of the leader group call this once the run has ended, before the trainer loads the best model.
        """
        t = self._trainer
        step = self._history.saved_step
        last = self._path(step)
        best = self._best
        is_kept = step > 0 and (best in (None, last) or t.args.save_total_limit != 1)
        is_missing = trainer_checkpoints.is_missing(last / TRAINER_STATE_NAME) or self._is_incomplete(last)
        if self._ranks.first(is_kept and is_missing and last not in self._written):
            if step == t.state.global_step:
                self._write_again(step)
            elif t.is_world_process_zero() and not best:
                trainer_checkpoints.note_lost(last / TRAINER_STATE_NAME, self._training, is_best=False)
        if best and not self.has_best_weights and self._ranks.first(not (best in self._written or self._is_own(best))):
            if t.args.load_best_model_at_end:
                origin = "is from before this run" if _step_of(best) < self._first_step else "another group has saved"
                raise exit_for_error(
                    UnsavedError(
                        f"load_best_model_at_end needs {best}, which {origin}, but this host lacks it: "
                        "copy it there or raise checkpoint.max_restore_gb, and repeat the command"
                    )
                )
            t.state.best_model_checkpoint = None
            if t.is_world_process_zero():
                trainer_checkpoints.note_lost(best / TRAINER_STATE_NAME, self._training, is_best=True)
                logger.warning(
                    f"warning: {best} is the run's best checkpoint, but on this host it is missing, incomplete or "
                    "another run's, so best_model_checkpoint is None; see 'Outputs' in `outlast docs operations`"
                )

    @property
    def has_best_weights(self) -> bool:
        """Whether the best checkpoint's weights are in memory. Those from before the run's first step aren't."""
        step = _step_of(self._best) if self._best else -1
        return step >= self._first_step and bool(self._best_weights and self._best_weights.is_of_step(step))

    def write_best_if_lost(self) -> None:
        """Save the model, which has the best weights by now, unless this host has their checkpoint."""
        t = self._trainer
        best = self._best
        if not best or self._ranks.first(self._is_own(best)):
            return
        step = _step_of(best)
        path = self._path(step)  # the output directory may have had another name
        t.state.best_model_checkpoint = str(path)
        if t.is_world_process_zero():
            reason = "is incomplete or another run's" if path.exists() else "is missing on this host"
            logger.info(f"saving the best weights again, because {path} {reason}")
        with self.writing(step):
            t.save_model(str(path), _internal_call=True)
            if t.is_world_process_zero():
                self._state_at(step).save_to_json(str(path / TRAINER_STATE_NAME))
                if self._has_saved:  # the trainer has then kept another checkpoint in place of this one
                    self._apply_total_limit()

    @property
    def _best(self) -> Path | None:
        path = self._trainer.state.best_model_checkpoint
        return Path(path) if path else None

    def _path(self, step: int) -> Path:
        return self._output_dir / f"checkpoint-{step}"

    def _note_best(self) -> None:
        if self._best and self._trainer.is_world_process_zero():
            if self._trainer.args.save_only_model:  # it may be another host's, and must outlast the next best one
                trainer_checkpoints.note_only_weights(self._best)
            if not self._best_weights:
                trainer_checkpoints.note_irreplaceable(self._best)
            trainer_checkpoints.note_best(self._best, self._training)

    def _is_incomplete(self, path: Path) -> bool:
        return _marker(path).exists() or trainer_checkpoints.is_incomplete(path)

    def _is_own(self, path: Path) -> bool:
        """Return whether a directory is a complete checkpoint whose evaluation had the same result as this run's."""
        if path in self._written:
            return path.is_dir()
        try:
            saved = json.loads((path / TRAINER_STATE_NAME).read_text(encoding="utf-8"))["log_history"]
        except (OSError, ValueError, KeyError):
            return False
        metric = self._trainer.args.metric_for_best_model
        step = _step_of(path)
        theirs, ours = (_evaluation(entries, step, metric) for entries in (saved, self._trainer.state.log_history))
        return ours <= theirs and not self._is_incomplete(path)

    def _state_at(self, step: int) -> Any:
        """Return the trainer's state with the step, the epoch and the log history of an earlier checkpoint."""
        state = self._trainer.state
        entries = [each for each in state.log_history if each.get("step", 0) <= step and "train_runtime" not in each]
        epoch = entries[-1].get("epoch") if entries else state.epoch
        return dataclasses.replace(state, global_step=step, epoch=epoch, log_history=entries)

    def _apply_total_limit(self) -> None:
        t = self._trainer
        output_dir = str(self._output_dir)
        if hasattr(t, "_rotate_checkpoints"):  # transformers 4
            t._rotate_checkpoints(use_mtime=True, output_dir=output_dir)
        else:
            trainer_utils.rotate_checkpoints(output_dir, t.args.save_total_limit, str(self._best), use_mtime=True)


def _marker(path: Path) -> Path:
    return path.parent / f"{INCOMPLETE_PREFIX}{path.name}"


def _step_of(path: Path) -> int:
    """Return a checkpoint's step, or -1 if a callback has chosen another name."""
    number = path.name.removeprefix("checkpoint-")
    return int(number) if number.isdecimal() else -1


def _evaluation(log_history: Sequence[Mapping[str, Any]], step: int, metric: str) -> set[tuple[str, str]]:
    """Return the loss and the metric of a step's evaluation by name. They are text, so that NaN equals itself."""
    names = {"eval_loss", f"eval_{str(metric).removeprefix('eval_')}"}
    entries = (entry for entry in log_history if entry.get("step") == step)
    return {(name, str(float(entry[name]))) for entry in entries for name in names & entry.keys()}
