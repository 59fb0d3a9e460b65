"""The settings of one call of `outlast.run`.

`config.sources.precedence` decides them from the call's arguments and the launch.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from outlast.config.context.launch_context import LaunchContext
from outlast.config.settings import DEFAULT_CHECKPOINT_INTERVAL, Settings, with_values
from outlast.config.sources.conflicts import conflict_warnings
from outlast.config.sources.precedence import Decision, Origin
from outlast.config.store_urls import check_store, is_same_location
from outlast.errors import ConfigError


@dataclass(frozen=True)
class RunSettings:
    """What a training runs with.

    Checkpoints store `config`. It keeps the launcher's checkpoint interval and recheck rate, so that those of the
    script or its trainer don't outlive an edit of the script.

    Attributes:
        config: The settings.
        checkpoint_interval: Steps between checkpoints.
        recheck_rate: The fraction of microbatches that a second group recomputes. It is 0 by default, because a script
            may count the microbatches that it computes.
        warnings: A line for each explicit value that has no effect.
    """

    config: Settings
    checkpoint_interval: int
    recheck_rate: float
    warnings: list[str]


def run_settings(context: LaunchContext, **arguments: Any) -> RunSettings:
    """Return the settings of a training, given the arguments of `outlast.run` that stand for settings.

    Raises:
        ConfigError: An argument is invalid.
    """
    _check_arguments(arguments)
    decision = context.decide_training(arguments)
    values = decision.values
    values["checkpoint.store"] = context.store_for(arguments)
    values["checkpoint.interval_s"] = float(values["checkpoint.interval_s"])
    if "epochs" in values["checkpoint.allow_change"]:
        values["checkpoint.allow_change"] += ("steps",)
    recheck_rate = float(values.pop("fault_tolerance.recheck", 0))
    if (interval := values.pop("checkpoint.interval", DEFAULT_CHECKPOINT_INTERVAL)) == 0:
        raise ConfigError(
            "outlast.run(checkpoint_every=0): expected at least 1; to checkpoint only at the end, pass the number of "
            "steps"
        )
    config = with_values(context.config, values)
    # The launcher has checked a given interval, but can't know whether the default applies.
    replace(config.checkpoint, interval=min(interval, DEFAULT_CHECKPOINT_INTERVAL)).check()
    return RunSettings(config, interval, recheck_rate, _warnings(context, decision))


def _check_arguments(arguments: Mapping[str, Any]) -> None:
    recheck = arguments.get("recheck")
    seconds = arguments.get("checkpoint_every_s")
    if recheck is not None and not 0 <= recheck <= 1:
        raise ConfigError(f"outlast.run(recheck={recheck!r}): expected a fraction from 0 to 1")
    if seconds is not None and not (isinstance(seconds, int | float) and 0 <= seconds < math.inf):
        raise ConfigError(f"outlast.run(checkpoint_every_s={seconds!r}): expected seconds, or 0 to disable it")
    check_store("store", str(arguments.get("store") or ""))


def _warnings(context: LaunchContext, decision: Decision) -> list[str]:
    lines = conflict_warnings(decision)
    outputs = context.plan.outputs
    store = decision.get("checkpoint.store")
    if outputs and decision.origin("checkpoint.store") is Origin.SCRIPT and not is_same_location(store, outputs.store):
        lines.append(
            f"warning: the checkpoints go to {store}, but the script's files to {outputs.store}; to keep the whole run "
            "in one store, pass only --checkpoint.store"
        )
    if (unused := context.plan.options.survive_arguments()) and not context.is_unmodified:
        lines.append(
            f"warning: ignoring {', '.join(unused)} in --survive, because the script calls outlast itself; pass such "
            "arguments in that call"
        )
    return [*lines, *context.take_warnings()]
