"""What outlast learns from a transformers or Lightning trainer that is resumed as an unchanged loop.

`outlast.programs.loops` checkpoints and resumes such a trainer. The hooks here change nothing that it computes. They
tell outlast which checkpoint it starts from, which of its files are its best model, what its evaluations find, and
which of its steps are only trials. Uses private names of both libraries.
"""

import functools
import weakref
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.errors import exit_on_user_error
from outlast.frameworks.monitors import monitor_of_lightning, monitor_of_transformers
from outlast.launch.outputs import trainer_checkpoints
from outlast.launch.rank.unmodified.detection import has_started
from outlast.programs.evaluation_events import Evaluation
from outlast.utils.import_hooks import when_imported
from outlast.utils.patching import assigned

Method = Callable[..., Any]


class LoneTrainers:
    """Follows the trainers that train without `survive`.

    Args:
        before_training: Called with a trainer when it starts to train.
        report: Called with each evaluation that it makes.
        is_in_probe: Returns whether the training that begins now is known to be a trial.
    """

    def __init__(
        self,
        before_training: Callable[[Any], None],
        report: Callable[[Evaluation], None],
        is_in_probe: Callable[[], bool],
    ) -> None:
        self._is_in_probe = is_in_probe
        self._before_training = before_training
        self._report = report
        self._trainer: Any = None
        """The trainer that is training."""
        self._files = weakref.WeakKeyDictionary[Any, Any]()

    def train(self, method: Method, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        """Call a trainer's `train` or `fit`."""
        with exit_on_user_error():
            is_new = trainer is not self._trainer and not self._is_in_probe()  # a subclass may call its base
            if is_new:
                launch_context.pending_end.close()  # the script has caught the exception that ended an earlier training
                self._before_training(trainer)
            if is_new and hasattr(trainer, "fit_loop"):
                import_module("outlast.lightning.ranks.device_setup").check_devices(trainer)
                import_module("outlast.lightning.logs.local_logs").share_versions(trainer.loggers)
        if not is_new:
            return method(trainer, *args, **kwargs)
        with assigned(self, "_trainer", trainer):
            return method(trainer, *args, **kwargs)

    def _hook(self, cls: Any, name: str, hook: Method, trainer_of: Method = lambda owner, *_, **__: owner) -> None:
        """Have a hook called in place of a method, with that method first, if the call belongs to the training."""
        method = getattr(cls, name)

        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            is_training = trainer_of(*args, **kwargs) is self._trainer
            return hook(method, *args, **kwargs) if is_training else method(*args, **kwargs)

        setattr(cls, name, call)

    # transformers ----------------------------------------------------------------------------------

    def follow_transformers(self, module: ModuleType) -> None:
        """Install the hooks, given the module that defines `Trainer`."""
        self._hook(module.Trainer, "train", self._train_from_starting_point)
        self._hook(module.Trainer, "_save_checkpoint", self._save_checkpoint)
        self._hook(module.Trainer, "_evaluate", self._evaluate)

    def _train_from_starting_point(
        self, train: Method, trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        directory = trainer.args.output_dir
        requested = resume_from_checkpoint
        if requested is True:
            find_last = import_module("transformers.trainer_utils").get_last_checkpoint
            requested = find_last(directory) if Path(directory).is_dir() else None
        trainer_checkpoints.note_location(directory, "checkpoint-*")
        return train(trainer, _starting_checkpoint(requested), *args, **kwargs)

    def _save_checkpoint(self, save: Method, trainer: Any, *args: Any, **kwargs: Any) -> None:
        path = Path(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")
        _note_best(trainer)  # the store must drop a former one, also if another host has uploaded it
        with trainer_checkpoints.writing(path):
            save(trainer, *args, **kwargs)
        _note_best(trainer)
        if trainer.control.should_training_stop and trainer.args.should_save:  # no resume would save a later one
            trainer_checkpoints.note_best(path, launch_context.training, "last")

    def _evaluate(self, evaluate: Method, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        metrics = evaluate(trainer, *args, **kwargs)
        self._report(Evaluation(metrics or {}, *monitor_of_transformers(trainer)))
        return metrics

    # Lightning -------------------------------------------------------------------------------------

    def follow_lightning(self, root: str) -> None:
        """Install the hooks, given the name of Lightning's package."""

        def of_part(part: Any, *_: Any, **__: Any) -> Any:
            return part.trainer

        def of_callback(_: Any, trainer: Any, *__: Any, **___: Any) -> Any:
            return trainer

        connector = import_module(f"{root}.trainer.connectors.checkpoint_connector")._CheckpointConnector
        loops = import_module(f"{root}.loops")
        callbacks = import_module(f"{root}.callbacks")
        self._hook(connector, "_select_ckpt_path", self._select_checkpoint, of_part)
        self._hook(loops._FitLoop, "on_run_start", self._begin_fit, of_part)
        self._hook(loops._EvaluationLoop, "run", self._validate, of_part)
        self._hook(callbacks.ModelCheckpoint, "_save_checkpoint", self._save_file, of_callback)
        self._hook(callbacks.LearningRateFinder, "lr_find", _try_out, of_callback)
        self._hook(callbacks.BatchSizeFinder, "scale_batch_size", _try_out, of_callback)
        when_imported(f"{root}.cli", lambda cli: self._hook(cli.SaveConfigCallback, "setup", _save_config, of_callback))

    def _select_checkpoint(self, select: Method, connector: Any, *args: Any, **kwargs: Any) -> Any:
        selected = select(connector, *args, **kwargs)
        return selected if is_tuning(connector.trainer) else _starting_checkpoint(selected)

    def _begin_fit(self, begin: Method, loop: Any) -> None:
        files = import_module("outlast.lightning.logs.checkpoint_files").CheckpointFiles(weakref.proxy(loop.trainer))
        self._files[loop.trainer] = files
        files.note_locations()
        if loop.trainer.ckpt_path:
            files.adopt_restored()
        begin(loop)

    def _validate(self, validate: Method, loop: Any) -> list[dict[str, Any]]:
        results = validate(loop)
        metrics = {name: value for result in results for name, value in result.items()}
        self._report(Evaluation(metrics, *monitor_of_lightning(loop.trainer, metrics)))
        return results

    def _save_file(self, save: Method, callback: Any, trainer: Any, filepath: str) -> None:
        save(callback, trainer, filepath)
        if trainer in self._files:
            self._files[trainer].on_save(filepath)


def is_tuning(trainer: Any) -> bool:
    """Return whether Lightning's `Tuner` is calling `fit` for a trial, whose training it then undoes."""
    return any(getattr(callback, "_early_exit", False) for callback in getattr(trainer, "callbacks", None) or ())


def _starting_checkpoint(requested: object) -> str | None:
    """Return a copy of the checkpoint with which the run has begun on any host, given the script's choice."""
    from outlast.frameworks.starting_checkpoint import starting_checkpoint  # it imports the engine

    context = launch_context.training_context({})
    assert context.run_dir
    path = str(requested) if requested else None
    with exit_on_user_error():
        return starting_checkpoint(context.run_dir, context.starting_store, path, context.is_replay)


def _note_best(trainer: Any) -> None:
    best = trainer.state.best_model_checkpoint
    if best and trainer.args.should_save:
        if trainer.args.save_only_model:  # it may be another host's, and must outlast the next best one
            trainer_checkpoints.note_only_weights(best)
        trainer_checkpoints.note_best(best, launch_context.training)


def _save_config(save: Method, callback: Any, *args: Any, **kwargs: Any) -> None:
    """Let `LightningCLI` replace the config file that an earlier start of this training has saved."""
    assert launch_context.run_dir
    with assigned(callback, "overwrite", callback.overwrite or has_started(launch_context.run_dir)):
        save(callback, *args, **kwargs)


def _try_out(search: Method, *args: Any, **kwargs: Any) -> Any:
    """Run a search whose steps Lightning undoes, so that they are no training."""
    with assigned(launch_context, "is_probing", True):
        return search(*args, **kwargs)
