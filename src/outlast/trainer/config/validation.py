"""Validation of the built-in trainer's config before a run starts."""

import dataclasses
import difflib
from collections.abc import Mapping, Sequence
from pathlib import Path

from outlast.config.fault_tolerance import MAX_LEASED, MAX_UNITS
from outlast.config.settings import leaf_fields
from outlast.config.skipped_batches import SkippedBatches
from outlast.config.store_urls import check_store
from outlast.config.validation import (
    BELOW_ONE,
    NON_NEGATIVE,
    POSITIVE,
    UP_TO_ONE,
    Bound,
    changed_fields,
    check_bounds,
    check_settings,
)
from outlast.core.run_dir.run_identity import is_fixed
from outlast.errors import ConfigError, UserError
from outlast.trainer.config.default_lr import starts_from_weights
from outlast.trainer.config.sections import Config, LoRA, Model, trajectory_fields
from outlast.utils.libraries import require_library

_BOUNDS: Mapping[Bound, Sequence[str]] = {
    POSITIVE: (
        *("training.seq_len", "training.local_batch_size", "training.global_batch_size", "optimizer.lr"),
        *("optimizer.eps", "optimizer.muon_lr_factor", "validation.interval", "validation.samples"),
        *("validation.prompt_tokens", "metrics.log_freq", "profiling.first_step", "profiling.steps"),
    ),
    NON_NEGATIVE: (
        *("training.max_norm", "training.min_unit_ms", "training.seed", "parallelism.keep_gathered_mb"),
        *("optimizer.weight_decay", "lr_scheduler.warmup_steps", "metrics.digest_every", "metrics.peak_tflops"),
        *("metrics.evaluate_every", "profiling.group", "profiling.rank"),
    ),
    BELOW_ONE: ("optimizer.beta1", "optimizer.beta2", "optimizer.momentum"),
    UP_TO_ONE: ("lr_scheduler.decay_ratio", "lr_scheduler.min_lr_factor"),
}


def check_config(c: Config, ranks: int = 1) -> None:
    """Reject a config that can't be run. The corpus and network addresses are checked later, when they are opened.

    Args:
        c: The config.
        ranks: The number of ranks in this replica group.

    Raises:
        ConfigError: Describes the first violated rule.
    """
    t = c.training
    f = c.fault_tolerance
    check_settings(c, ranks)
    check_bounds(c, _BOUNDS)
    _check_allowed_changes(c)
    microbatch_size = t.local_batch_size * ranks
    if t.global_batch_size % microbatch_size:
        factors = f"training.local_batch_size = {t.local_batch_size}" + (f" x {ranks} ranks" if ranks > 1 else "")
        raise ConfigError(
            f"training.global_batch_size = {t.global_batch_size} is not a multiple of the microbatch size ({factors} "
            "sequences); use a multiple, nearest: "
            f"{max(1, round(t.global_batch_size / microbatch_size)) * microbatch_size}"
        )
    if c.units(ranks) > MAX_UNITS:
        raise ConfigError(
            f"{c.units(ranks)} microbatches per step (training.global_batch_size / local_batch_size); "
            f"at most {MAX_UNITS} are supported: raise training.local_batch_size"
        )
    if c.profiling.enable and c.profiling.first_step > t.steps:
        raise ConfigError(
            f"profiling.first_step = {c.profiling.first_step} is after the last step (training.steps = {t.steps}), so "
            "nothing would be profiled; choose an earlier step"
        )
    require_library("grain", "the built-in trainer")
    if c.metrics.enable_tensorboard:
        require_library("tensorboard", "metrics.enable_tensorboard")
    if c.metrics.enable_wandb:
        require_library("wandb", "metrics.enable_wandb")
    check_model(c.model)
    if c.model.block_attention and c.compile.enable:
        raise ConfigError(
            "model.block_attention and compile.enable are both set: block attention has data-dependent shapes, which "
            "would cause constant recompilation; turn one off"
        )
    check_lora(c.adapter, c.model)
    num_validation = -(-c.validation.samples // microbatch_size)
    if c.validation.enable and c.units(ranks) + num_validation > MAX_UNITS:
        raise ConfigError(
            f"validation.samples = {c.validation.samples} adds {num_validation} microbatches to the "
            f"{c.units(ranks)} of a step; at most {MAX_UNITS} in total are supported: lower it, or raise "
            "training.local_batch_size"
        )
    if f.enable and c.units(ranks) < f.group_size:
        raise ConfigError(
            f"{c.units(ranks)} microbatches per step for fault_tolerance.group_size = {f.group_size} groups: some "
            "groups would be idle; lower training.local_batch_size or raise training.global_batch_size"
        )
    if f.semi_sync_method:
        _check_round_size(c, ranks)
    if SkippedBatches.parse(c.data.skip_batches).spans and f.semi_sync_method:
        raise ConfigError(
            f"data.skip_batches = {c.data.skip_batches!r:.60} needs synchronous training, where each step has a fixed "
            "global batch: remove it, or fault_tolerance.semi_sync_method"
        )
    for section in dataclasses.fields(c):
        check_section(c, section.name)
    for path in c.data.weights():
        check_store("data.mix" if c.data.mix else "data.path", path)
    check_store("validation.path", c.validation.path)


def _check_allowed_changes(c: Config) -> None:
    known = set(trajectory_fields(c))
    # A setting that has returned to its default is no longer recorded, but the checkpoint may have it.
    known |= {key for key, f, _ in leaf_fields(c) if f.metadata.get("trajectory") and not f.metadata.get("semi_sync")}
    for key in c.checkpoint.allow_change:
        if is_fixed(key):
            raise ConfigError(f"checkpoint.allow_change: {key} can't change when resuming; start a new run")
        if "." in key and key not in known:  # keys without a dot describe the data; the trainer checks those
            near = difflib.get_close_matches(key, known, 1, 0.0)[0]
            raise ConfigError(
                f"checkpoint.allow_change: {key} is not a setting that is compared on resume; did you mean {near}?"
            )


def _check_round_size(c: Config, ranks: int) -> None:
    f = c.fault_tolerance
    if c.units(ranks) % f.groups:
        least = f.groups * ranks * c.training.local_batch_size
        raise ConfigError(
            f"training.global_batch_size = {c.training.global_batch_size} can't be divided evenly among "
            f"fault_tolerance.group_size = {f.groups} groups in semi-synchronous training: expected a "
            f"multiple of {least} (groups x local_batch_size{f' x {ranks} ranks per group' if ranks > 1 else ''})"
        )
    if (leased := c.units() * f.round_steps) > MAX_LEASED:
        raise ConfigError(
            f"{leased} microbatches between two synchronizations; at most {MAX_LEASED} are supported: lower "
            "fault_tolerance.sync_steps, or raise training.local_batch_size"
        )


def check_model(m: Model) -> None:
    """Check that `[model]` has the settings that its family needs, and none of another family.

    Raises:
        ConfigError: Describes the first violated rule.
    """
    if m.name != "hf":
        if m.path:
            raise ConfigError(
                f'model.path = {m.path!r} only applies to model.name = "hf"; for {m.name}, set model.weights'
            )
        return
    if not m.path:
        raise ConfigError(
            'model.name = "hf" needs model.path: a config.json, a directory with one, or a Hugging Face Hub id'
        )
    require_library("transformers", 'model.name = "hf"')
    for f, _ in changed_fields(m):
        if f.name not in ("name", "path"):
            raise ConfigError(
                f'model.{f.name} only applies to model.name = "llama3"; other models are configured by config.json'
            )


def check_lora(lora: LoRA, m: Model) -> None:
    """Reject invalid LoRA settings, and LoRA settings without `lora.rank`.

    Raises:
        ConfigError: Describes the first violated rule.
    """
    if lora.rank < 0:
        raise ConfigError(f"lora.rank = {lora.rank}: expected a positive rank, or 0 for no adapter")
    if not lora.rank:
        for f, value in changed_fields(lora):
            raise ConfigError(f"lora.{f.name} = {value!r} needs lora.rank; set it, for example to 8")
        return
    if lora.alpha <= 0:
        raise ConfigError(f"lora.alpha = {lora.alpha}: expected more than 0")
    if not 0 <= lora.dropout < 1:
        raise ConfigError(f"lora.dropout = {lora.dropout}: expected at least 0 and less than 1")
    if m.name != "hf":
        path = f" = {m.weights!r} instead of model.weights" if m.weights else ", the pretrained base model"
        raise ConfigError(f'lora.rank = {lora.rank} needs model.name = "hf" and model.path{path}')
    if Path(m.path).expanduser().exists() and not starts_from_weights(m):
        raise ConfigError(
            f"lora.rank = {lora.rank} needs pretrained weights, but model.path = {m.path!r} has no safetensors files: "
            "expected a directory with them, or a Hugging Face Hub id"
        )
    check_peft()


def check_peft() -> None:
    """Raise ConfigError if peft, which LoRA requires, isn't installed."""
    require_library("peft", "lora.rank")


def check_section(c: Config, name: str) -> None:
    """Call a section's `check()` method, if it has one, through which custom sections validate their values.

    Raises:
        ConfigError: `check()` raised an exception.
    """
    check = getattr(getattr(c, name), "check", None)
    if not callable(check):
        return
    try:
        check()
    except UserError as e:
        raise ConfigError(str(e)) from None
    except Exception as e:
        kind = "" if isinstance(e, ValueError) else f"{type(e).__name__}: "
        raise ConfigError(f"[{name}]: {kind}{e}") from None
