"""The metrics that a `Trainer` subclass computes only in the main process, as transformers' `run_qa.py` does."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from outlast.errors import UserError
from outlast.frameworks.interface import IntegrationRun
from outlast.utils.patching import assigned, replaced


class MainMetrics:
    """Completes the results of scheduled evaluations. Others may be made by one group only, and are left alone.

    Args:
        trainer: The trainer that was passed to `survive`.
        run: Its run.
        is_semi_sync: Whether training is semi-synchronous.

    Attributes:
        is_scheduled: Whether the trainer is making such an evaluation.
    """

    def __init__(self, trainer: Any, run: IntegrationRun, is_semi_sync: bool) -> None:
        self._trainer = trainer
        self._run = run
        self._is_semi_sync = is_semi_sync
        self.is_scheduled = False

    @contextmanager
    def scheduled(self) -> Iterator[None]:
        """Context manager for `Trainer._evaluate`."""
        trainer = self._trainer
        evaluate = self._trainer.evaluate

        def evaluate_and_complete(*args: Any, **kwargs: Any) -> Any:
            history = trainer.state.log_history
            start = len(history)
            with replaced(trainer, "evaluate", evaluate):  # it calls itself for each of several datasets
                metrics = evaluate(*args, **kwargs)
            if isinstance(metrics, dict):
                metrics |= self._run.leader_metrics.missing("evaluate", metrics, self._monitored)
                self._check_monitored(metrics)
            logged = self._run.leader_metrics.from_main_process("log history", {"entries": history[start:]})
            if logged and not self._run.is_leader:
                history[start:] = logged.get("entries", history[start:])
            return metrics

        with assigned(self, "is_scheduled", True), replaced(trainer, "evaluate", evaluate_and_complete):
            yield

    def in_callbacks(self) -> AbstractContextManager[None]:
        """Return a context manager for `on_evaluate`, in which a callback may start an evaluation of its own."""
        return assigned(self, "is_scheduled", False)

    def complete(self, label: str, metrics: dict[str, Any]) -> None:
        """Add the metrics that only the main process has. `label` says which callbacks are about to use them.

        A monitored metric may still follow, from a subclass or another dataset, unless the leader has sent it before.
        """
        leader_metrics = self._run.leader_metrics
        metrics |= leader_metrics.missing(label, metrics, leader_metrics.received.intersection(self._monitored))

    @property
    def _monitored(self) -> list[str]:
        name = self._trainer.args.metric_for_best_model
        return [f"eval_{name.removeprefix('eval_')}"] if name else []

    def _check_monitored(self, metrics: dict[str, Any]) -> None:
        missing = [name for name in self._monitored if name not in metrics]
        if missing and self._is_semi_sync and not self._run.is_leader:
            raise UserError(
                f"this process's evaluation has no {missing[0]}, and semi-synchronous groups can't get it from the "
                "leader: expected metric_for_best_model among the metrics that every process computes"
            )
