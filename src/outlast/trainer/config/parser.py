"""Parsing of the built-in trainer's config from a TOML file and `--section.key=value` flags."""

from collections.abc import Sequence
from pathlib import Path

from outlast.config.settings import from_values
from outlast.config.sources.flags import split_flags
from outlast.config.sources.parser import Sources, exit_if_settings_help, value_in_file
from outlast.config.sources.precedence import Decision, Origin, decide
from outlast.config.sources.setting_types import types_of
from outlast.trainer.config.default_lr import with_default_lr
from outlast.trainer.config.sections import Config
from outlast.trainer.config.validation import check_config


def load_config[C: Config](
    file: str | Path | None, args: Sequence[str] = (), cls: type[C] = Config, prog: str = "outlast", check: bool = True
) -> C:
    """Parse a TOML file and `--section.key=value` arguments into a validated config.

    Args:
        file: A TOML file with one table per section, or None for the defaults.
        args: Command-line arguments, which override the file. `--help` prints every field and exits.
        cls: `Config`, or a subclass with custom sections.
        prog: The command name shown in `--help`.
        check: Whether to run `check_config`. A caller that completes the config first runs it afterwards.

    Raises:
        ConfigError: A setting is unknown or invalid. The message names the key, the value found, the value expected and
            the closest valid name.
    """
    sources = Sources(None if file is None else str(file), split_flags(args))
    exit_if_settings_help(sources, cls, prog)
    config = build_config(decide(sources.candidates(types_of(cls))), cls)
    if check:
        check_config(config)
    return config


def build_config[C: Config](decision: Decision, cls: type[C]) -> C:
    """Return the config with the decided values, and with the defaults that depend on those."""
    config: C = from_values(cls, decision.values)
    if decision.origin("optimizer.lr") is Origin.DEFAULT:
        run_dir = getattr(config, "run_dir", "") or config.job.run_dir
        # Without a checkpoint, the directory's config is left over from an aborted start.
        trained = run_dir and any(Path(run_dir).glob("checkpoints/step-*"))
        earlier = value_in_file(Path(run_dir) / "config.toml", "optimizer", "lr") if trained else None
        config = with_default_lr(config, earlier)
    return config
