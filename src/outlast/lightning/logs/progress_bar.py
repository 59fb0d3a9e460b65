"""The replacement for Lightning's progress bar under `outlast launch`, which shows the run's progress itself.

Metrics logged with `prog_bar=True` are printed as one line after each epoch and each mid-epoch validation.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from outlast.lightning.internals import import_for
from outlast.utils.messages.log import logger


class _MetricsPrinter:
    def on_validation_end(self, trainer: Any, module: Any) -> None:
        if not trainer.sanity_checking and not trainer.is_last_batch:
            _log_metrics(trainer)

    def on_train_epoch_end(self, trainer: Any, module: Any) -> None:
        _log_metrics(trainer)


def _log_metrics(trainer: Any) -> None:
    if trainer.is_global_zero and (metrics := trainer.progress_bar_metrics):
        text = "  ".join(f"{name} {float(value):.4g}" for name, value in metrics.items())
        logger.info(f"epoch {trainer.current_epoch}, step {trainer.global_step}: {text}")


def make_metrics_printer(trainer: Any) -> Any:
    """Return a callback that prints the progress bar's metrics, of the `Callback` class that a trainer expects."""
    return type("MetricsPrinter", (_MetricsPrinter, import_for(trainer).Callback), {})()


@contextmanager
def printing_metrics(trainer: Any) -> Iterator[None]:
    """Context manager in which a trainer has a callback that prints the progress bar's metrics."""
    bar = trainer.progress_bar_callback
    was_enabled = getattr(bar, "is_enabled", False)
    printer = make_metrics_printer(trainer)
    trainer.callbacks = [printer, *trainer.callbacks]
    try:
        yield
    finally:
        trainer.callbacks = [callback for callback in trainer.callbacks if callback is not printer]
        if was_enabled and trainer.is_global_zero:  # Lightning has disabled it, because no process led at the start
            bar.enable()
