"""What stands in for the trackers' methods while code runs that has already reported. Uses private names of wandb.

Only results are dropped. Settings such as a config, parameters and tags are sent, because the code may open a run that
needs them. Each substitute takes the original method first.
"""

import sys
from collections.abc import Callable
from typing import Any


def _skip(*_: Any, **__: Any) -> None:
    pass


def _skip_artifact(log_artifact: Callable[..., Any], run: Any, artifact_or_path: Any, *args: Any, **kwargs: Any) -> Any:
    if kwargs.get("use_after_commit"):  # `use_artifact` needs the real one
        return log_artifact(run, artifact_or_path, *args, **kwargs)
    artifact_class = sys.modules["wandb"].Artifact
    artifact = artifact_or_path if isinstance(artifact_or_path, artifact_class) else artifact_class("muted", "muted")
    artifact.wait = lambda timeout=None: artifact  # the method rejects an artifact that isn't logged
    return artifact


def _skip_link(link_artifact: Callable[..., Any], run: Any, artifact: Any, *_: Any, **__: Any) -> Any:
    return artifact


def _skip_metric(*_: Any, **__: Any) -> Any:
    """Return something for which an asynchronous caller can wait."""
    return sys.modules["mlflow.utils.async_logging.run_operations"].RunOperations([])


def _log_batch_without_metrics(
    log_batch: Callable[..., Any], client: Any, run_id: str, metrics: Any = (), *args: Any, **kwargs: Any
) -> Any:
    return log_batch(client, run_id, [], *args, **kwargs) or _skip_metric()


MUTED_CALLS: dict[str, dict[str, Callable[..., Any]]] = {
    # `wandb.log` and its relatives are bound when the run opens, so these are the methods that they call.
    "wandb.sdk.wandb_run": {"Run._log": _skip, "Run._log_artifact": _skip_artifact, "Run.link_artifact": _skip_link},
    "wandb.sdk.interface.interface": {"InterfaceBase.publish_summary": _skip, "InterfaceBase.publish_alert": _skip},
    "mlflow.tracking.client": {
        "MlflowClient.log_metric": _skip_metric,
        "MlflowClient.log_batch": _log_batch_without_metrics,
        "MlflowClient.log_artifact": _skip,
        "MlflowClient.log_artifacts": _skip,
    },
}
"""By module, each method and its substitute."""
