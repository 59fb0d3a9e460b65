"""Fits the batch of a bundled debug config to groups that are started by hand. Imports no torch.

torchtitan's recipes work on any number of ranks, because their global batch grows with it. outlast's is fixed.
"""

import filecmp
import math

from outlast.config.bundled_files import bundled_configs
from outlast.config.settings import with_values
from outlast.config.sources.precedence import Decision, Origin
from outlast.trainer.config.sections import Config

_DEBUG_CONFIGS = ("llama3_debug", "llama3_ft_debug", "llama3_diloco_debug")
_KEY = "training.global_batch_size"


def fit_debug_batch(config: Config, decision: Decision, file: str | None, ranks: int) -> tuple[Config, str]:
    """Raise a debug config's global batch if the groups can't divide it. A batch that the user has chosen stays.

    Args:
        config: A config that hasn't been validated yet.
        decision: The origins of its values.
        file: The config file, if there is one.
        ranks: The number of ranks in each group.

    Returns:
        The config, and a notice if it has changed.
    """
    size = config.training.global_batch_size
    groups = config.fault_tolerance.groups
    microbatch_size = config.training.local_batch_size * ranks
    if decision.origin(_KEY) is not Origin.FILE or not _is_debug_config(file) or min(microbatch_size, groups) < 1:
        return config, ""
    smallest = microbatch_size * groups
    divisor = smallest if config.fault_tolerance.semi_sync_method else microbatch_size
    fitted = max(smallest, math.ceil(size / divisor) * divisor)
    if fitted == size:
        return config, ""
    notice = f"notice: using {_KEY} = {fitted}, because {groups * ranks} ranks can't divide the debug config's {size}"
    return with_values(config, {_KEY: fitted}), notice


def _is_debug_config(file: str | None) -> bool:
    """Return whether a file has the contents of a debug config. A clone's copy isn't the installed file."""
    bundled = bundled_configs()
    return file is not None and any(filecmp.cmp(file, bundled[name], shallow=False) for name in _DEBUG_CONFIGS)
