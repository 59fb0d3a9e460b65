"""Opens and closes a Weights & Biases run that other processes continue. Uses private names of wandb."""

import functools
import random
from typing import Any

from outlast.utils.import_hooks import when_imported

RETRY_SETTINGS: dict[str, Any] = {"init_timeout": 86400.0, "x_graphql_retry_max": 10_000}
"""The settings with which `wandb.init` keeps trying for a day. Only a background thread may use them."""
_RETRYING_MODULES = ("wandb.sdk.lib.retry", "opentelemetry.exporter.otlp.common.http")


@functools.cache
def protect_random_state() -> None:
    """Keep wandb's threads from drawing their retry delays from the generator that a microbatch may be using."""
    for name in _RETRYING_MODULES:
        when_imported(name, lambda module: setattr(module, "random", random.Random()))


def keep_running(run: Any) -> None:
    """Keep `run.finish()` from marking the run as finished on the server.

    wandb's setting for that belongs to `wandb.init`, when it isn't known yet which process will be the last.
    """
    run._settings.x_update_finish_state = False  # older releases read it only when the run is finished
    interface: Any = getattr(run, "_interface", None) or getattr(getattr(run, "_backend", None), "interface", None)
    if not (make_exit := getattr(interface, "_make_exit", None)):
        return

    def make_incomplete_exit(*args: Any, **kwargs: Any) -> Any:
        record = make_exit(*args, **kwargs)
        if hasattr(record, "not_complete"):
            record.not_complete = True
        return record

    interface._make_exit = make_incomplete_exit
