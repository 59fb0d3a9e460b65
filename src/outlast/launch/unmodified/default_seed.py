"""Seeds the global RNGs before a script starts, so that an unseeded one builds the same model and data everywhere."""

import random

import numpy as np
import torch
from torch.nn.modules.module import register_module_parameter_registration_hook

from outlast.utils.log import logger
from outlast.utils.script_seeds import ScriptSeeds
from outlast.utils.startup_notices import DEFAULT_SEED


def use_default_seed(seed: int, announces: bool) -> None:
    """Seed PyTorch, Python and NumPy, and if `announces`, log once the script builds a model without seeding."""
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    is_pending, num_calls = announces, ScriptSeeds.num_calls

    def on_parameter(*_: object) -> None:
        nonlocal is_pending
        is_unchanged = is_pending and ScriptSeeds.num_calls == num_calls and torch.initial_seed() == seed
        is_pending = False
        if is_unchanged:
            logger.info(f"{DEFAULT_SEED} before it builds its model: all groups and restarts use --default-seed {seed}")

    register_module_parameter_registration_hook(on_parameter)
