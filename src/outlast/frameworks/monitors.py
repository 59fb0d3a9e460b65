"""The metrics by which transformers and Lightning choose their best models."""

from collections.abc import Mapping
from typing import Any


def monitor_of_transformers(trainer: Any) -> tuple[str, bool]:
    """Return the name of a trainer's metric, or "", and whether a greater value is better."""
    name = trainer.args.metric_for_best_model
    return f"eval_{name.removeprefix('eval_')}" if name else "", bool(trainer.args.greater_is_better)


def monitor_of_lightning(trainer: Any, metrics: Mapping[str, Any]) -> tuple[str, bool]:
    """Return the first of some metrics that a callback monitors, or "", and whether a greater value is better."""
    for callback in (*trainer.checkpoint_callbacks, *trainer.early_stopping_callbacks):
        if getattr(callback, "monitor", None) in metrics:
            return callback.monitor, getattr(callback, "mode", "min") == "max"
    return "", False
