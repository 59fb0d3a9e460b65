"""Opens and closes a Weights & Biases run that other processes continue. Uses private names of wandb."""

import functools
import inspect
import os
import random
from contextlib import suppress
from operator import attrgetter
from typing import Any

from outlast.utils.import_hooks import when_imported

_RETRY_SETTINGS = {"init_timeout": 86400.0, "x_graphql_retry_max": 10_000}
"""The settings with which `wandb.init` keeps trying for a day."""
FINISH_TIMEOUT_S = 600.0
"""The default limit for a run's last upload, which otherwise keeps a finished job's host for a whole outage."""
REOPEN_INTERVAL_S = 30.0
"""The time after which a run that couldn't be opened is tried again."""
_PRIVATE_NAMES = ("sdk.wandb_run.Run._finish", "sdk.lib.module.set_global", "sdk.lib.module.unset_globals")
_RETRYING_MODULES = ("wandb.sdk.lib.retry", "opentelemetry.exporter.otlp.common.http")


def is_supported(wandb: Any) -> bool:
    """Return whether a release of wandb has the private names without which a run can't follow the leader."""
    try:
        attrgetter(*_PRIVATE_NAMES, "Settings.model_copy")(wandb)
    except AttributeError:
        return False
    return True


def lacks_api_key(wandb: Any) -> bool:
    """Return whether wandb is known to need an API key that it doesn't have.

    Older releases can't check that without prompting for a key. There, `wandb.init` reports a missing one.
    """
    if wandb.setup().settings.mode != "online" or "prompt" not in inspect.signature(wandb.login).parameters:
        return False
    return not wandb.login(prompt=False, verify=False)


def background_settings(settings: Any) -> Any:
    """Return a copy of `wandb.Settings` for a run that a background thread opens, with what this release supports."""
    changes = dict(_RETRY_SETTINGS)
    if "finish_timeout" not in settings.model_fields_set and "WANDB_FINISH_TIMEOUT" not in os.environ:
        changes["finish_timeout"] = FINISH_TIMEOUT_S
    return settings.model_copy(update={name: value for name, value in changes.items() if hasattr(settings, name)})


@functools.cache
def protect_random_state() -> None:
    """Keep wandb's threads from drawing their retry delays from the generator that a microbatch may be using."""
    for name in _RETRYING_MODULES:
        when_imported(name, lambda module: setattr(module, "random", random.Random()))


def keep_running(run: Any) -> None:
    """Keep `run.finish()` from marking the run as finished on the server.

    wandb's setting for that belongs to `wandb.init`, when it isn't known yet which process will be the last.
    """
    with suppress(AttributeError, ValueError):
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
