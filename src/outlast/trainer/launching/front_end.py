"""Presents a trainer class to the launcher, without importing torch or the user's code into the launcher's process."""

import dataclasses
from pathlib import Path
from typing import Any

from outlast.config import DEFAULT_TRAINER, is_folder
from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import Candidate, Decision
from outlast.config.sources.setting_types import Types, types_of
from outlast.core.store.shared_settings import SharedSettings, shared_defaults
from outlast.errors import ConfigError
from outlast.launch.command_line.front_end import LauncherFrontEnd
from outlast.launch.helpers.inspector import Inspector
from outlast.trainer.code_hash import code_hash
from outlast.trainer.config import Config, check_config, check_section
from outlast.trainer.config.custom_sections import describe_config_class, rebuild_config_class
from outlast.trainer.config.hub_ids import is_hub_id
from outlast.trainer.config.parser import build_config
from outlast.trainer.launching.loader import config_class, config_from_json, load_trainer, replaces_hook
from outlast.trainer.reserved_names import shadowing_warnings
from outlast.utils.messages.log import STDERR, logger

_SHARED = (
    *("model.", "lora.", "data.", "optimizer.", "lr_scheduler.", "validation.", "training.min_unit_ms"),
    *("metrics.log_freq", "metrics.digest_every", "metrics.evaluate_every"),
)
_INPUTS = ("data.path", "data.tokenizer", "validation.path", "model.path", "model.weights")
"""The settings that may name a file of the first site."""


class TrainerFrontEnd(LauncherFrontEnd):
    """The launcher's front end for the trainer class that `job.trainer` names.

    Args:
        spec: The trainer, as `module:Class`.
        inspector: Imports the user's trainer, callbacks and metric backends, if there are any.

    Raises:
        ConfigError: The trainer can't be loaded.
    """

    def __init__(self, spec: str, inspector: Inspector) -> None:
        self.name = spec
        self.settings_class = Config
        self._inspector = inspector
        self.shared_defaults = shared_defaults(Config(), _SHARED) | {"optimizer.lr": None}  # its default varies
        self.reads_corpus = True
        """Whether the trainer reads the corpus at `data.path`."""
        self.code_hash = ""
        """The hash of a custom trainer's source."""
        if spec != DEFAULT_TRAINER:
            description = inspector.call(_describe_trainer, spec, f"job.trainer = {spec!r}")
            self.reads_corpus = description["reads_corpus"]
            self.code_hash = description["code"]
            self.settings_class = rebuild_config_class(description["config"])

    def candidates(self, sources: Sources, options: Types) -> list[Candidate]:
        return sources.candidates({**types_of(self.settings_class), **options})

    def build(self, decision: Decision, cls: type[Any]) -> Any:
        return build_config(decision, cls)

    def check(self, config: Config, ranks: int) -> None:
        check_config(config, ranks)
        if self.name != DEFAULT_TRAINER or config.job.callbacks or config.metrics.backends:
            self._inspector.call(_check_user_code, dataclasses.asdict(config), "job.callbacks or metrics.backends")

    def microbatches(self, config: Config, ranks: int) -> int:
        return config.units(ranks)

    def check_shared(self, bucket: str, shared: SharedSettings, given: Decision) -> None:
        """Reject a path of the first site that doesn't exist here."""
        for key in _INPUTS:
            path = shared.values.get(key)
            is_local = path and is_folder(path) and not is_hub_id(path) and not given.is_explicit(key)
            if is_local and not Path(str(path)).exists():
                raise ConfigError(
                    f"the run in {bucket} has {key} = {path}, which doesn't exist here: copy it from "
                    f"{shared.origin.partition(':')[0]}, and pass its path as --{key}"
                )


def _describe_trainer(spec: str) -> dict[str, Any]:
    trainer = load_trainer(spec)
    config = describe_config_class(config_class(trainer))
    for line in shadowing_warnings(trainer):
        logger.warning(f"outlast: {line}", extra=STDERR)
    return {"reads_corpus": not replaces_hook(trainer, "open_data"), "code": code_hash(trainer), "config": config}


def _check_user_code(values: dict[str, Any]) -> None:
    """Validate a config with the user's own config sections, callbacks and metric backends."""
    from outlast.trainer.backends import load_backends
    from outlast.trainer.callbacks import load_callbacks  # imports torch

    config = config_from_json(values)
    load_callbacks(config.job.callbacks)
    load_backends(config.metrics)
    for section in dataclasses.fields(config):
        check_section(config, section.name)
