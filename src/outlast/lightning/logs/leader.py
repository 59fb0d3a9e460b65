"""The leader's role in Lightning: only it logs, writes Lightning checkpoints and counts as the main process."""

import shutil
import sys
import warnings
from abc import ABC
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, cast

from lightning_utilities.core import rank_zero
from lightning_utilities.core.rank_zero import rank_zero_only

from outlast.config.context.launch_context import launch_context
from outlast.frameworks.interface import IntegrationRun
from outlast.frameworks.mixins import mix_in, remove_mixin
from outlast.lightning.hooks import has_hook, inherits
from outlast.lightning.internals import import_for, package_of
from outlast.lightning.logs.checkpoint_files import CheckpointFiles
from outlast.lightning.logs.local_logs import LOCAL_LOGGERS, continue_csv, csv_restorer, share_versions, switch_version
from outlast.utils.patching import replaced
from outlast.utils.processes.rank_env import RankEnv


class StrategyMixin(ABC):  # noqa: B024 - Lightning's strategies are ABCs, and `__class__` assignment needs the same base
    """A mixin for the class of Lightning's strategy, which makes the leader global rank zero."""

    is_leader: bool = True

    @property
    def is_global_zero(self) -> bool:
        """Whether this is the main process."""
        return self.is_leader


def make_follower(strategy: Any) -> None:
    """Keep this process from counting as the main process, until a `LeaderRole` decides otherwise."""
    if not isinstance(strategy, StrategyMixin):
        mix_in(strategy, StrategyMixin)
    strategy.is_leader = False


class LeaderRole:
    """Makes only the leader group write Lightning's logs and checkpoints, and handles a change of leader.

    Its checkpointed state is the loggers' versions, which determine where they write. Every group makes the same calls
    to the loggers, and non-leaders buffer theirs until the step is over. So a group that replaces a lost leader
    logs that step's metrics, some perhaps twice. They are lost only if the failed leader returns and leads again before
    another group has.

    Args:
        trainer: Lightning's trainer, before one call of `fit`.
    """

    _outlast_label = "Leading"
    compared = False
    is_undecided = False
    """Whether this process has started `fit`, and doesn't know the leader yet."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._buffered: list[Callable[[], None]] = []
        self._new_dirs: dict[int, Path] = {}
        """Logger index -> the directory that this `fit` creates for it."""
        self._earlier_logs: list[Callable[[], bool]] = []
        """For each logger, restores the file that it had before this `fit`, and returns whether there was one."""
        self._is_leader = RankEnv.from_env().rank == 0
        self._is_leader_group = not launch_context.is_launched
        self._until_elected = ExitStack()
        self._until_fit_ends = ExitStack()
        self.checkpoint_files = CheckpointFiles(trainer)
        self._leader_name: str | None = None
        """The process that has led the previous step, or "" if this group has only replayed that."""

    @contextmanager
    def during_fit(self) -> Iterator[None]:
        """Context manager for `trainer.fit`. A process that ends as a follower stays one, and so writes no files."""
        strategy = self._trainer.strategy
        make_follower(strategy)
        strategy.is_leader = self._is_leader
        try:
            with self._until_fit_ends as stack:
                if launch_context.is_launched:
                    self._defer_logging(stack)
                    self._wrap_tuners(stack)
                else:
                    self._note_local_logs()
                yield
        finally:
            if self._is_leader:
                remove_mixin(strategy)

    def _defer_logging(self, stack: ExitStack) -> None:
        """Keep this process from logging until the leader is known, because each group would start a new log."""
        share_versions(self._trainer.loggers)
        for logger in self._trainer.loggers:
            stack.enter_context(replaced(logger, "log_metrics", self._buffering(logger.log_metrics)))
        self.set_leader(is_leader=False)
        _replace_rank_zero_warn()
        stack.enter_context(self._until_elected).enter_context(replaced(LeaderRole, "is_undecided", True))
        stack.callback(lambda: self.set_leader(is_leader=self._is_leader))

    def _wrap_tuners(self, stack: ExitStack) -> None:
        for callback in self._trainer.callbacks:
            if inherits(callback, ["BatchSizeFinder", "LearningRateFinder"]):
                stack.enter_context(replaced(callback, "on_fit_start", self._tuning()(callback.on_fit_start)))

    @contextmanager
    def _tuning(self) -> Iterator[None]:
        """Context manager for a tuner's trial, which each group undoes with a temporary checkpoint of its own.

        That checkpoint must not remain the trainer's `ckpt_path`, or a restarted process would start from it.
        """
        trainer = self._trainer
        with replaced(trainer.strategy, "is_leader", RankEnv.from_env().rank == 0):
            with replaced(trainer._checkpoint_connector, "_ckpt_path", trainer.ckpt_path):
                yield

    def _note_local_logs(self) -> None:
        """Record the directories that Lightning is about to create and the logs that it will delete, for a resume."""
        loggers = self._trainer.loggers
        local = {i: Path(logger.log_dir) for i, logger in enumerate(loggers) if inherits(logger, LOCAL_LOGGERS)}
        self._new_dirs = {i: log_dir for i, log_dir in local.items() if not log_dir.exists()}
        self._earlier_logs = [*map(csv_restorer, loggers)]

    @contextmanager
    def muted(self) -> Iterator[None]:
        """Context manager that drops the metrics logged within it."""
        with ExitStack() as stack:
            for logger in self._trainer.loggers:
                stack.enter_context(replaced(logger, "log_metrics", lambda *_, **__: None))
            yield

    @contextmanager
    def as_follower(self) -> Iterator[None]:
        """Context manager in which this process isn't the main one, and logs nothing."""
        was_leader = self._is_leader
        self.set_leader(is_leader=False)
        try:
            with self.muted():
                yield
        finally:
            self.set_leader(was_leader)

    def overwrite_checkpoints(self) -> None:
        """Have checkpoint callbacks replace files, which a resumed run writes again, instead of adding versions."""
        self.checkpoint_files.ignore_the_disk(self._until_fit_ends)

    def state_dict(self) -> dict[str, Any]:
        """Return the loggers' versions."""
        return {str(i): logger.version for i, logger in enumerate(self._trainer.loggers) if "_version" in vars(logger)}

    def load_state_dict(self, values: Mapping[str, Any]) -> None:
        """Restore the loggers' versions, so that any leader continues the same log."""
        for i, logger in enumerate(self._trainer.loggers):
            if str(i) not in values:
                continue
            is_other = logger.version != values[str(i)] if "_version" in vars(logger) else False
            if is_other and self._is_leader and not launch_context.is_launched and inherits(logger, LOCAL_LOGGERS):
                logger.finalize("success")
                if log_dir := self._new_dirs.pop(i, None):  # it holds only the hyperparameters
                    shutil.rmtree(log_dir, ignore_errors=True)
                switch_version(logger, values[str(i)])
                continue_csv(package_of(self._trainer), logger)
            elif self._is_leader and self._earlier_logs and self._earlier_logs[i]():
                continue_csv(package_of(self._trainer), logger)
            switch_version(logger, values[str(i)])

    def set_leader(self, is_leader: bool) -> None:
        """Make this process the main process, or one of the others."""
        self._is_leader = self._trainer.strategy.is_leader = is_leader
        cast(Any, rank_zero_only).rank = int(not is_leader)

    def _buffering(self, log: Callable[..., None]) -> Callable[..., None]:
        def log_metrics(metrics: dict[str, float], step: int | None = None) -> None:
            if self._is_leader:
                log(metrics, step)
            else:
                self._buffered.append(lambda: log(metrics, step))

        return log_metrics

    def after_commit(self, run: IntegrationRun) -> None:
        """Call `update` between two steps. A leader that has left with notice needs no step logged again."""
        if self._leader_name and run.tracker.main.is_current:  # a leader reports a step only once it has logged it
            self._buffered.clear()
        self.update(run)

    def update(self, run: IntegrationRun) -> None:
        """Start or stop writing logs and checkpoints, according to whether this group is now the run's leader."""
        self._until_elected.close()
        was_leader = self._is_leader
        previous_leader, (self._leader_name, members) = self._leader_name, run.leadership
        if previous_leader in ("", *members):  # it has logged the previous step itself
            self._buffered.clear()
        if was_leader and not run.is_leader:
            for logger in self._trainer.loggers:
                logger.save()
        if run.is_leader != was_leader:
            self.set_leader(run.is_leader)
        if run.is_leader and not was_leader:
            for logger in self._trainer.loggers:
                continue_csv(package_of(self._trainer), logger)
            import_for(self._trainer, "loggers.utilities")._log_hyperparams(self._trainer)
            self._save_cli_config()
            self._start_throughput_monitors()
            for log in self._buffered:
                log()
        was_leader_group, self._is_leader_group = self._is_leader_group, run.is_leader_group
        if run.is_leader_group and not was_leader_group:
            self.checkpoint_files.write_again()
        self._buffered.clear()

    def before_update(self, run: IntegrationRun) -> None:
        """Take over or give up the role for the open step's update, if the leader has changed during that step."""
        if run.is_leader_group != self._is_leader_group:
            run.tracker.main.set_role(run.is_leader_group)
            self._is_leader_group = run.is_leader_group  # this step's checkpoints are yet to be written
            self.update(run)

    @contextmanager
    def sharing_metrics(self, run: IntegrationRun) -> Iterator[None]:
        """Context manager for a validation, whose callbacks then see what the main process has logged."""
        trainer = self._trainer
        connector = self._trainer._logger_connector
        loop = trainer.fit_loop.epoch_loop.val_loop
        end_epoch = loop._on_evaluation_epoch_end
        earlier = dict(connector._callback_metrics)

        def share(label: str, monitored: Collection[str] = ()) -> None:
            # `connector.metrics` lacks what the batches of several loaders have logged.
            new = {name: value for name, value in connector._callback_metrics.items() if value is not earlier.get(name)}
            theirs = run.leader_metrics.missing(label, new | connector.metrics["callback"], monitored)
            connector._callback_metrics.update(theirs)
            for result in loop._results.values():  # from which Lightning reads the metrics again
                _, name = loop._results._forked_name(result, on_step=False)
                result._computed = theirs.get(name, result._computed)
            for logged in loop._logged_outputs:
                logged.update({name: theirs[name] for name in logged.keys() & theirs.keys()})

        def end_epoch_and_share() -> None:
            if has_hook(trainer, "on_validation_epoch_end"):  # which may read them
                share("validation batches")
            end_epoch()
            share("validation", monitored_in_validation(trainer))

        with replaced(loop, "_on_evaluation_epoch_end", end_epoch_and_share):
            yield

    def _start_throughput_monitors(self) -> None:
        """Start the measurements of `ThroughputMonitor`, which skips `on_train_start` in a group that doesn't lead."""
        monitor_class = import_for(self._trainer, "callbacks").ThroughputMonitor
        for callback in self._trainer.callbacks:
            if isinstance(callback, monitor_class):
                monitor_class.on_train_start(callback, self._trainer)

    def _save_cli_config(self) -> None:
        """Write `LightningCLI`'s config file, which its callback skips in `setup` because no group leads yet."""
        trainer = self._trainer
        for callback in trainer.callbacks:
            if inherits(callback, ["SaveConfigCallback"]) and not callback.already_saved:
                callback.overwrite = True  # an earlier leader may have written it
                with replaced(trainer.strategy, "broadcast", lambda value, src=0: value):  # the other ranks don't call
                    callback.setup(trainer, trainer.lightning_module, "fit")


def monitored_in_validation(trainer: Any) -> set[str]:
    """Return the names of the metrics that callbacks and schedulers monitor, except those that training provides."""
    monitors = *trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks, *trainer.lr_scheduler_configs
    names = {name for each in monitors if (name := getattr(each, "monitor", None))} - {"epoch", "step"}
    for result in trainer.fit_loop.epoch_loop._results.values():
        names -= {result.meta.name, result.meta.forked_name(on_step=True), result.meta.forked_name(on_step=False)}
    if trainer.current_epoch == 0 and has_hook(trainer, "on_train_epoch_end"):  # which has yet to log anything
        names &= trainer._logger_connector._callback_metrics.keys()
    return names


def _rank_zero_warn(message: str | Warning, stacklevel: int = 4, **kwargs: Any) -> None:
    """Warn as Lightning's `rank_zero_warn` does, but on every rank until the leader is known."""
    if LeaderRole.is_undecided or cast(Any, rank_zero_only).rank == 0:
        warnings.warn(message, stacklevel=stacklevel - 2, **kwargs)  # the original has two more frames


def _replace_rank_zero_warn() -> None:
    """Replace `rank_zero_warn` in each module that has imported it by name."""
    original = rank_zero.rank_zero_warn
    for module in [*sys.modules.values()]:
        if (members := getattr(module, "__dict__", {})).get("rank_zero_warn") is original:
            members["rank_zero_warn"] = _rank_zero_warn
