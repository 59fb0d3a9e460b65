"""Reads the configs of torchtitan's torchft experiment, and converts them to those of the plain trainer."""

import dataclasses
import sys
from importlib import import_module
from typing import Any

from outlast.config.sources.torchtitan_args import TORCHFT_EXPERIMENT, TORCHFT_TRAINER
from outlast.errors import ConfigError
from outlast.titan import internals


def fault_tolerance(config: Any) -> Any:
    """Return the `fault_tolerance` section of a `FaultTolerantTrainer`'s config, or None for any other config."""
    module = sys.modules.get(TORCHFT_TRAINER)
    return config.fault_tolerance if module and isinstance(config, module.FaultTolerantTrainer.Config) else None


def default_fault_tolerance() -> Any:
    """Return the `fault_tolerance` section with torchtitan's defaults."""
    return import_module(f"{TORCHFT_EXPERIMENT}.config").FaultTolerance()


def ranks_per_batch(config: Any) -> int:
    """Return the number of ranks that read the same batch."""
    layout = config.parallelism
    return layout.tensor_parallel_degree * layout.context_parallel_degree * layout.pipeline_parallel_degree


def default_fragments(config: Any, count: int) -> list[list[str]]:
    """Return the module names of each DiLoCo fragment, or no fragments if torchtitan wouldn't split the model.

    Raises:
        ConfigError: The model has a custom way of splitting, or too few layers.
    """
    model = internals.model_config(config)
    if (split := internals.fragment_function(config)) is None:
        return []
    if split is not import_module(f"{TORCHFT_EXPERIMENT}.diloco").fragment_llm:
        raise ConfigError(
            f"the model is split into fragments by {split!r}, but only fragment_llm is supported: name each "
            "fragment's modules in fault_tolerance.module_fqns_per_model_fragment"
        )
    try:
        fragments = internals.llm_parts(count, len(model.layers))
    except ValueError as e:
        raise ConfigError(f"fault_tolerance.num_fragments = {count}: {e}; use fewer fragments") from None
    if getattr(model, "enable_weight_tying", False):  # the weight is exchanged once, as the embedding
        fragments[-1].remove("lm_head")
    return fragments


def plain_config(config: Any, groups: int, ranks: int) -> Any:
    """Return the plain trainer's config with the components and the global batch of a `FaultTolerantTrainer`'s.

    Args:
        config: The config of a `FaultTolerantTrainer`.
        groups: Its `fault_tolerance.group_size`.
        ranks: The number of ranks in this group.

    Raises:
        ConfigError: The config has a custom subclass of a torchft component, or a batch that the groups can't share.
    """
    training = _with_global_batch(config, groups, max(ranks // ranks_per_batch(config), 1))
    return _without_torchft(config, training=training)


def _with_global_batch(config: Any, groups: int, data_degree: int) -> Any:
    """Return the `training` section with an explicit global batch, which by default is one microbatch per group."""
    training = config.training
    (key, local) = internals.batch_sizes(config)
    least = local * data_degree * groups
    given = getattr(training, key)
    if given > 0 and given % least:
        raise ConfigError(
            f"training.{key} = {given}: expected a multiple of {least} ({local} per rank x {data_degree} data-parallel "
            f"ranks x fault_tolerance.group_size = {groups}), or -1"
        )
    return dataclasses.replace(training, **{key: given if given > 0 else least})


def _without_torchft(config: Any, **changes: Any) -> Any:
    """Return a config in which those of torchft's trainer, optimizers and checkpointer are replaced, at any depth."""
    kind = type(config)
    modules = [f"{TORCHFT_EXPERIMENT}.{name}" for name in ("trainer", "optimizer", "checkpoint")]
    if not dataclasses.is_dataclass(kind):
        return config
    if kind.__module__ not in modules and any(base.__module__ in modules for base in kind.__mro__):
        raise custom_subclass_error(kind)
    plain: Any = next(base for base in kind.__mro__ if base.__module__ not in modules)
    values = {f.name: _without_torchft(getattr(config, f.name)) for f in dataclasses.fields(plain) if f.init}
    is_unchanged = plain is kind and all(value is getattr(config, name) for name, value in values.items())
    return config if is_unchanged else plain(**values | changes)


def custom_subclass_error(kind: type) -> ConfigError:
    """Return the error for a user's subclass of one of the torchft experiment's classes."""
    return ConfigError(
        f"{kind.__qualname__} extends a class of {TORCHFT_EXPERIMENT}, which outlast replaces: derive it from "
        "torchtitan's plain class instead; see 'torchft configs' in `outlast docs frameworks`"
    )
