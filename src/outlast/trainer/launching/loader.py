"""Loading and validation of the `Trainer` class that `job.trainer` names.

Importing this module doesn't import torch, so commands can use it before they have parsed their config.
"""

import inspect
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outlast.config import DEFAULT_TRAINER
from outlast.config.class_loader import load_class
from outlast.config.settings import config_from_dict
from outlast.config.sources.parser import asked_trainer
from outlast.errors import ConfigError
from outlast.trainer.config import Config, load_config
from outlast.trainer.config.custom_sections import check_class
from outlast.trainer.reserved_names import reject_shadowed_methods

if TYPE_CHECKING:
    from outlast.trainer import Trainer


def load_trainer(spec: str) -> "type[Trainer]":
    """Import and validate the trainer class given as `module:Class`.

    Raises:
        ConfigError: The class doesn't exist, or lacks an abstract method.
    """
    from outlast.trainer import Trainer

    if spec == DEFAULT_TRAINER:
        return Trainer
    cls = load_class("job.trainer", spec, Trainer, "outlast.trainer")
    if inspect.isabstract(cls):
        missing = ", ".join(sorted(getattr(cls, "__abstractmethods__", ())))
        raise ConfigError(f"job.trainer = {spec!r}: {cls.__name__} is missing {missing}: define these abstract methods")
    reject_shadowed_methods(cls)
    return cls


def config_class(trainer: "type[Trainer]") -> type[Config]:
    """Return a trainer's validated config class.

    Raises:
        ConfigError: The class can't be parsed, written as TOML, or sent to another process.
    """
    try:
        return check_class(trainer.config_class)
    except ConfigError as e:
        raise ConfigError(f"{trainer.__module__}.{trainer.__name__}: {e}") from None


def load_config_class(spec: str) -> type[Config]:
    """Return the config class of the trainer given as `module:Class`. Imports torch only for a custom trainer."""
    return Config if spec == DEFAULT_TRAINER else config_class(load_trainer(spec))


def load_run_config(file: str | Path) -> Config:
    """Load a config stored in a run directory, with its trainer's custom sections and for any number of ranks.

    Raises:
        ConfigError: The file is unreadable, or its trainer can no longer be imported.
    """
    return load_config(file, cls=load_config_class(asked_trainer(file, ())), check=False)


def config_from_json(values: dict[str, Any]) -> Config:
    """Rebuild a config from `dataclasses.asdict` output, using the config class of its trainer."""
    return config_from_dict(load_config_class(values["job"]["trainer"]), values)


def replaces_hook(cls: "type[Trainer]", hook: str) -> bool:
    """Return whether a trainer overrides a hook."""
    from outlast.trainer import Trainer

    return getattr(cls, hook) is not getattr(Trainer, hook)
