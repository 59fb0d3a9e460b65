"""Seeds the global RNGs before a script starts, so that an unseeded one builds the same model and data everywhere."""

import functools
import inspect
import os
import random
from collections import Counter
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
import torch
import xxhash
from torch.nn.modules.module import register_module_parameter_registration_hook

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import MIN_RANDOM_SEED
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.script_seeds import ScriptSeeds


def use_default_seed(seed: int, announces: bool) -> None:
    """Seed PyTorch, Python and NumPy, and if `announces`, log once the script builds a model without seeding."""
    torch.manual_seed(seed)
    ScriptSeeds.first = None  # that call wasn't the script's
    random.seed(seed)
    np.random.seed(seed)
    is_pending = announces
    num_calls = ScriptSeeds.num_calls

    def on_parameter(*_: object) -> None:
        nonlocal is_pending
        is_unchanged = is_pending and ScriptSeeds.num_calls == num_calls and torch.initial_seed() == seed
        is_pending = False
        if is_unchanged:
            message = (
                "outlast: the script sets no seed of its own before it builds its model, so all groups and restarts "
                f"use --default-seed {seed}"
            )
            logger.info(StartupNotice("default_seed", message))

    register_module_parameter_registration_hook(on_parameter)


class RandomSeeds:
    """Derives the seeds that a script asks the operating system for, as with `torch.seed()`, from the default seed.

    That doesn't apply during training, where each group makes other calls, or in a loader's workers, which would all
    get the same seed.

    Args:
        seed: The default seed.
        announces: Whether to log that `torch.seed()` follows it.
    """

    def __init__(self, seed: int, announces: bool) -> None:
        self._seed = seed
        self._announces = announces
        self._pid = os.getpid()
        self._num_calls = Counter[str]()
        self._warn_once = functools.cache(logger.warning)

    def install(self) -> None:
        """Wrap the functions that give a global RNG a random seed."""
        self._wrap([torch, torch.random], "seed", self._seed_torch)
        self._wrap([torch.cuda, torch.cuda.random], "seed", torch.cuda.manual_seed)
        self._wrap([torch.cuda, torch.cuda.random], "seed_all", torch.cuda.manual_seed_all)
        self._wrap([random], "seed", random.seed)
        self._wrap([np.random], "seed", lambda seed: np.random.seed(seed % 2**32))

    def _wrap(self, modules: list[ModuleType], name: str, set_seed: Callable[[int], Any]) -> None:
        original = getattr(modules[0], name)
        package = modules[0].__name__

        @functools.wraps(original)
        def seed(*args: Any, **kwargs: Any) -> Any:
            is_given = any(value is not None for value in (*args, *kwargs.values()))
            if is_given or os.getpid() != self._pid:
                return original(*args, **kwargs)
            if launch_context.has_begun and not (launch_context.is_between_trainings or launch_context.has_finished):
                self._warn_once(
                    f"warning: {package}.{name}() picks a random seed during training, so groups and restarts draw "
                    "different numbers after it. Remove the call"
                )
                return original(*args, **kwargs)
            return set_seed(self._next_seed(package))

        seed.__module__, seed.__qualname__ = package, name  # where pickle looks for `worker_init_fn=np.random.seed`
        for module in modules:
            setattr(module, name, seed)

    def _next_seed(self, package: str) -> int:
        """Return a new seed. It is as large as a real random seed, which is how a resume tells it from a chosen one."""
        key = f"{package} {launch_context.training}"
        self._num_calls[key] += 1
        return xxhash.xxh3_64_intdigest(f"{key} {self._num_calls[key]}".encode(), self._seed) | MIN_RANDOM_SEED

    def _seed_torch(self, seed: int) -> int:
        if self._announces:
            self._announces = False
            message = (
                "outlast: the script asks for a random seed: all groups and restarts derive it from --default-seed "
                f"{self._seed}"
            )
            logger.info(StartupNotice("random_seed", message))
        inspect.unwrap(torch.manual_seed)(seed)  # `ScriptSeeds` counts only the script's own calls
        return seed
