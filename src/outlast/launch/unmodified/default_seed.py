"""Seeds the global RNGs before a script starts, so that an unseeded one builds the same model and data everywhere."""

import random

import numpy as np
import torch
from torch.nn.modules.module import register_module_parameter_registration_hook

from outlast.utils.log import logger
from outlast.utils.startup_notices import DEFAULT_SEED


def use_default_seed(seed: int, announces: bool) -> None:
    """Seed PyTorch, Python and NumPy, and if `announces`, log once the script builds a model without another seed."""
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    is_pending = announces

    def on_parameter(*_: object) -> None:
        nonlocal is_pending
        is_unchanged, is_pending = is_pending and torch.initial_seed() == seed, False
        if is_unchanged:
            logger.info(f"{DEFAULT_SEED} before it builds its model: all groups and restarts use --default-seed {seed}")

    register_module_parameter_registration_hook(on_parameter)
