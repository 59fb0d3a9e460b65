"""The entries that a torchtitan config adds to the run's fingerprint."""

import dataclasses
from typing import Any

from outlast.titan import internals
from outlast.titan.data_fingerprint import LOCAL_FILES

_OMITTED = frozenset(
    {
        # They don't affect the weights, and may differ between groups or restarts.
        *("checkpoint", "checkpointer", "comm", "create_seed_checkpoint", "dump_folder", "garbage_collector"),
        *("metrics", "profiler", "sdc_replayer", "validator", "training.gc_freq", "training.gc_debug"),
        "training.preprocess_microbatch_groups_lazily",
        # Other entries cover them.
        *("dataloader", "tokenizer", "hf_assets_path", "debug", "override", "training.steps"),
        *("training.global_batch_size", "training.num_tokens_per_train_step"),
    }
)


def config_settings(config: Any, initial_step: int) -> dict[str, Any]:
    """Return the settings that determine the trained weights, by their names in the config.

    Args:
        config: The trainer's config.
        initial_step: The step of the torchtitan checkpoint that the run starts from, or 0.
    """
    values = {field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    training = values.pop("training")
    values |= {f"training.{field.name}": getattr(training, field.name) for field in dataclasses.fields(training)}
    values["debug.moe_force_load_balance"] = getattr(config.debug, "moe_force_load_balance", False)
    values |= {"torchtitan": ".".join(internals.VERSION.split(".")[:2]), "initial step": initial_step}
    return {name: value for name, value in values.items() if name not in _OMITTED}


def is_unlisted(name: str, value: Any) -> bool:
    """Return whether a setting that gets no entry of its own is compared through others, or is a mere default."""
    if "sharding_config" in name.split("."):  # torchtitan derives these from the model and the parallelism
        return True
    if name == "dataloader.num_workers":
        return value == 0
    return isinstance(value, str) and value == LOCAL_FILES
