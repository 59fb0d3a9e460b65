"""Intercepts the construction of torchtitan's trainers in a script that doesn't call outlast itself."""

import functools
from types import ModuleType
from typing import Any

from outlast import titan
from outlast.config import Settings
from outlast.config.sources.torchtitan_args import TORCHFT_TRAINER
from outlast.errors import exit_on_user_error
from outlast.launch.rank.unmodified.detection import imports_outlast
from outlast.utils.import_hooks import when_imported


class TitanBuilds:
    """Builds each trainer as `survive` needs it, and a plain one in place of a `FaultTolerantTrainer`.

    Args:
        config: This process's config.
    """

    def __init__(self, config: Settings) -> None:
        self._config = config
        self._converted: list[tuple[Any, dict[str, Any]]] = []

    def install(self) -> None:
        """Wrap the trainers' constructors, now or when they are imported."""
        when_imported("torchtitan.trainer", self._wrap_plain)
        when_imported(TORCHFT_TRAINER, self._replace_torchft)

    def survive_arguments(self, trainer: Any) -> dict[str, Any]:
        """Return the arguments of `survive` that a converted trainer needs. Other trainers need none."""
        return next((arguments for each, arguments in self._converted if each is trainer), {})

    def _wrap_plain(self, module: ModuleType) -> None:
        initialize = module.Trainer.__init__

        @functools.wraps(initialize)
        def initialize_for_survive(trainer: Any, config: Any) -> None:
            if imports_outlast():
                initialize(trainer, config)
                return
            seed = config.debug.seed
            with titan.building(config):
                if self._config.fault_tolerance.enable:  # torchtitan then follows the default seed, or the script's
                    config.debug.seed = seed
                initialize(trainer, config)

        module.Trainer.__init__ = initialize_for_survive

    def _replace_torchft(self, module: ModuleType) -> None:
        def new(cls: type, config: Any) -> Any:
            if imports_outlast():
                return object.__new__(cls)
            from outlast.titan.from_torchft.torchft_trainer import build_plain_trainer  # imports torchtitan

            with exit_on_user_error():
                self._converted.append(build_plain_trainer(cls, config, self._config))
            return self._converted[-1][0]  # not an instance of `cls`, so Python doesn't initialize it again

        module.FaultTolerantTrainer.__new__ = staticmethod(new)
