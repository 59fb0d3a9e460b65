"""Which settings apply to a user's script, as opposed to only the built-in trainer. Imports no torch."""

from collections.abc import Sequence

from outlast.config.parser import last_value, value_in_file
from outlast.config.sections import Config, leaf_values

_SCRIPT_SECTIONS = ("checkpoint", "fault_tolerance", "outer_optimizer", "alerts")
_SCRIPT_KEYS = (
    "job.run_dir",
    "training.accumulation",
    "training.deterministic",
    "training.require_deterministic",
    "training.max_skipped_steps",
    "training.device",
    "training.threads",
    "parallelism.data_parallel_shard_degree",
)
MAX_NAMED = 5
"""The warning about ignored settings names at most this many of them."""


def applies_to_scripts(key: str) -> bool:
    """Return whether the setting `section.key` affects a script that calls `outlast.run`."""
    return key.partition(".")[0] in _SCRIPT_SECTIONS or key in _SCRIPT_KEYS


def ignored_settings_warning(file: str | None, args: Sequence[str]) -> str:
    """Return a warning that names the given settings that have no effect on a script, or "" if there are none.

    Args:
        file: The TOML config file, if any.
        args: The command-line flags, with short forms expanded.
    """
    ignored = [
        key
        for key, _ in leaf_values(Config())
        if not applies_to_scripts(key)
        and (last_value(args, key) is not None or value_in_file(file, *key.split(".")) is not None)
    ]
    if not ignored:
        return ""
    names = ", ".join(ignored[:MAX_NAMED])
    if len(ignored) > MAX_NAMED:
        names += f" and {len(ignored) - MAX_NAMED} more"
    return (
        f"warning: ignoring {names}, which only the built-in trainer uses; set such values in your script, "
        "or pass the script's own arguments after `--`"
    )
