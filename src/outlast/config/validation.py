"""Validation of a complete config before a run starts."""

import dataclasses
import difflib
import importlib.util
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

from outlast.config.fault_tolerance import METHODS, OuterOptimizer
from outlast.config.sections import Checkpoint, Config, LoRA, Model, is_fixed, leaf_values, trajectory_fields
from outlast.config.skipped_batches import SkippedBatches
from outlast.config.store_urls import check_store
from outlast.errors import ConfigError, UserError
from outlast.trainer.config.default_lr import starts_from_weights

MAX_UNITS = 10_000
"""Maximum microbatches per step. The lighthouse's 4 MiB messages and the accumulator's headroom are sized for it."""
MAX_LEASED = 1_000_000
"""Maximum microbatches per semi-synchronous round, over all groups. Each quorum assigns them to the groups."""

_LIMITS = {"training.threads": 4096, "training.min_unit_ms": 86_400_000, "training.seed": 2**63}
_POSITIVE = {
    "training": ["steps", "seq_len", "local_batch_size", "global_batch_size", "max_skipped_steps"],
    "optimizer": ["lr", "eps", "muon_lr_factor"],
    "checkpoint": ["interval"],
    "validation": ["interval", "samples", "prompt_tokens"],
    "fault_tolerance": ["group_size", "min_replica_size", "sync_steps", "num_fragments"],
    "metrics": ["log_freq"],
    "profiling": ["first_step", "steps"],
    "alerts": ["no_step_s"],
}
_NON_NEGATIVE = {
    "training": ["max_norm", "threads", "min_unit_ms", "seed"],
    "parallelism": ["keep_gathered_mb"],
    "optimizer": ["weight_decay"],
    "lr_scheduler": ["warmup_steps"],
    "checkpoint": ["keep_latest_k", "keep_every", "max_unsaved_steps", "stop_grace_s"],
    "fault_tolerance": ["replica_id", "max_rollback_s", "sync_seconds", "fragment_sync_delay"],
    "metrics": ["digest_every", "peak_tflops", "evaluate_every"],
    "profiling": ["group", "rank"],
}
_BELOW_ONE = {
    "optimizer": ["beta1", "beta2", "momentum"],
    "outer_optimizer": ["momentum"],
    "fault_tolerance": ["fragment_update_alpha"],
}
_UP_TO_ONE = {"lr_scheduler": ["decay_ratio", "min_lr_factor"], "fault_tolerance": ["recheck", "error_decay"]}


def check_config(c: Config, ranks: int = 1) -> None:
    """Reject a config that can't be run. The corpus and network addresses are checked later, when they are opened.

    Args:
        c: The config.
        ranks: The number of ranks in this replica group.

    Raises:
        ConfigError: Describes the first violated rule.
    """
    t, f = c.training, c.fault_tolerance
    for name, value in leaf_values(c):
        if isinstance(value, float) and not math.isfinite(value):
            raise ConfigError(f"{name} = {value}: expected a finite number")
        limit = _LIMITS.get(name, 2**31 if isinstance(value, int) else math.inf)
        if isinstance(value, int | float) and value >= limit:
            raise ConfigError(f"{name} = {value}: expected less than {limit}")
        if isinstance(value, str) and any(0xD800 <= ord(c) <= 0xDFFF for c in value):
            raise ConfigError(f"{name} = {value!r}: expected UTF-8 text")
    _check_bounds(c, _POSITIVE, lambda value: value > 0, "more than 0")
    check_load_step(c.checkpoint)
    _check_bounds(c, _NON_NEGATIVE, lambda value: value >= 0, "0 or more")
    _check_bounds(c, _BELOW_ONE, lambda value: 0 <= value < 1, "at least 0 and less than 1")
    _check_bounds(c, _UP_TO_ONE, lambda value: 0 <= value <= 1, "0 to 1")
    _check_checkpoint(c)
    degree = c.parallelism.data_parallel_shard_degree
    if degree not in (-1, ranks):
        raise ConfigError(
            f"parallelism.data_parallel_shard_degree = {degree}, but the group has {ranks} rank{'s' * (ranks > 1)}: "
            f"expected {ranks}, or -1 to use all ranks"
        )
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
    if c.metrics.enable_wandb and not _is_installed("wandb"):
        raise ConfigError("metrics.enable_wandb needs wandb, which isn't installed: pip install wandb")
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
    if f.enable:
        _check_fault_tolerance(c, ranks)
    _check_semi_sync(c, ranks)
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
    check_store("checkpoint.store", c.checkpoint.store)
    check_store("fault_tolerance.bucket", f.bucket)


def _check_bounds(c: Config, keys: dict[str, list[str]], is_valid: Callable[[float], bool], expected: str) -> None:
    """Reject the first invalid value among some settings, given as section -> keys."""
    for section, names in keys.items():
        for name in names:
            if not is_valid(value := getattr(getattr(c, section), name)):
                raise ConfigError(f"{section}.{name} = {value}: expected {expected}")


def _is_installed(module: str) -> bool:
    found = importlib.util.find_spec(module)
    return found is not None and found.origin is not None  # a plain directory of that name has no origin


def _changed_fields(section: Any) -> list[tuple[dataclasses.Field[Any], Any]]:
    """Return each field of a section that differs from its default, with its value."""
    return [(f, value) for f in dataclasses.fields(section) if (value := getattr(section, f.name)) != f.default]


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
    if not _is_installed("transformers"):
        raise ConfigError('model.name = "hf" needs transformers, which isn\'t installed: pip install transformers')
    for f, _ in _changed_fields(m):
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
        for f, value in _changed_fields(lora):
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
    if not _is_installed("peft"):
        raise ConfigError("lora.rank needs peft, which isn't installed: pip install peft")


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


def _check_checkpoint(c: Config) -> None:
    if 0 < c.checkpoint.max_unsaved_steps < c.checkpoint.interval:
        raise ConfigError(
            f"checkpoint.max_unsaved_steps = {c.checkpoint.max_unsaved_steps} is less than checkpoint.interval = "
            f"{c.checkpoint.interval}: the first failed checkpoint would abort the run; expected at least "
            f"{c.checkpoint.interval}, or 0 for the default"
        )
    if c.checkpoint.store and not c.checkpoint.enable:
        raise ConfigError("checkpoint.store is set, but checkpoint.enable is false: remove one of them")
    known = trajectory_fields(c)
    for key in c.checkpoint.allow_change:
        if is_fixed(key):
            raise ConfigError(f"checkpoint.allow_change: {key} can't change when resuming; start a new run")
        if "." in key and key not in known:  # keys without a dot describe the data; the trainer checks those
            near = difflib.get_close_matches(key, known, 1, 0.0)[0]
            raise ConfigError(
                f"checkpoint.allow_change: {key} is not a setting that is compared on resume; did you mean {near}?"
            )


def _check_fault_tolerance(c: Config, ranks: int) -> None:
    f = c.fault_tolerance
    if c.units(ranks) < f.group_size:
        raise ConfigError(
            f"{c.units(ranks)} microbatches per step for fault_tolerance.group_size = {f.group_size} groups: some "
            "groups would be idle; lower training.local_batch_size or raise training.global_batch_size"
        )
    if f.min_replica_size > f.group_size:
        raise ConfigError(
            f"fault_tolerance.min_replica_size = {f.min_replica_size} is more than group_size = {f.group_size}, so no "
            "step could be committed; lower it, or start more groups"
        )
    if f.process_group == "nccl" and c.training.device == "cpu":
        raise ConfigError(
            'fault_tolerance.process_group = "nccl" conflicts with training.device = "cpu": NCCL needs GPUs; use "gloo"'
        )
    if not 0.1 <= f.detection_s <= 600:
        raise ConfigError(f'fault_tolerance.detection = {f.detection}: expected "lan", "wan", or 0.1 to 600 seconds')
    least_ms = round(2000 * f.detection_s)
    for name in ("process_group_timeout_ms", "join_timeout_ms", "microbatch_timeout_ms"):
        value = getattr(f, name)
        if value is not None and value < least_ms:
            raise ConfigError(
                f"fault_tolerance.{name} = {value} is too short for detection = {f.detection}: expected at least "
                f"twice the detection time, {least_ms}, or leave it unset"
            )


def _check_semi_sync(c: Config, ranks: int) -> None:
    """Reject semi-synchronous settings that conflict with each other or would be ignored."""
    f, o = c.fault_tolerance, c.outer_optimizer
    for field, value in _changed_fields(f):
        if field.metadata.get("sparseloco") and not f.is_sparse:
            raise ConfigError(
                f'fault_tolerance.{field.name} = {value} needs fault_tolerance.semi_sync_method = "sparseloco"'
            )
    if not 0 < f.density <= 0.5:
        raise ConfigError(f"fault_tolerance.density = {f.density}: expected a fraction above 0 and at most 0.5")
    if not f.semi_sync_method:
        for name, section in (("fault_tolerance", f), ("outer_optimizer", o)):
            for field, value in _changed_fields(section):
                if field.metadata.get("semi_sync"):
                    raise ConfigError(f"{name}.{field.name} = {value!r} needs fault_tolerance.semi_sync_method")
        if f.bucket:
            raise ConfigError(
                "fault_tolerance.bucket needs fault_tolerance.semi_sync_method, such as diloco: a bucket is too slow "
                "for the exchange in every step of synchronous training"
            )
        if f.outer_device != "model":
            raise ConfigError(
                f"fault_tolerance.outer_device = {f.outer_device!r} needs fault_tolerance.semi_sync_method"
            )
        return
    if f.mixed_hardware:
        raise ConfigError("fault_tolerance.mixed_hardware: remove it, since semi-synchronous groups may always differ")
    check_method(f.semi_sync_method, o)
    if f.sync_steps % f.num_fragments:
        raise ConfigError(
            f"fault_tolerance.sync_steps = {f.sync_steps} is not a multiple of num_fragments = "
            f"{f.num_fragments}; nearest: {max(1, round(f.sync_steps / f.num_fragments)) * f.num_fragments}"
        )
    if f.fragment_sync_delay >= f.round_steps:
        raise ConfigError(
            f"fault_tolerance.fragment_sync_delay = {f.fragment_sync_delay}: expected less than sync_steps / "
            f"num_fragments = {f.round_steps} steps, so that each synchronization finishes before the next one starts"
        )
    if f.module_fqns_per_model_fragment and len(f.module_fqns_per_model_fragment) != f.num_fragments:
        raise ConfigError(
            f"fault_tolerance.module_fqns_per_model_fragment names {len(f.module_fqns_per_model_fragment)} fragments, "
            f"but num_fragments = {f.num_fragments}; make them equal"
        )
    if f.fragment_pattern != "strided" and (f.num_fragments == 1 or f.module_fqns_per_model_fragment):
        raise ConfigError(
            f"fault_tolerance.fragment_pattern = {f.fragment_pattern!r} would be ignored: it only applies when "
            "num_fragments is 2 or more and module_fqns_per_model_fragment is unset"
        )
    if f.should_quantize and f.codec in ("fp32", "bf16"):
        raise ConfigError(
            f'fault_tolerance.should_quantize with codec = "{f.codec}", which does not quantize: expected "int8", '
            '"int4" or "e3m0", or should_quantize = false'
        )
    if f.error_feedback and f.sent_as == "fp32" and not f.is_sparse:
        raise ConfigError(
            'fault_tolerance.error_feedback with codec = "fp32", which is lossless: choose another codec, or set '
            "error_feedback = false"
        )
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


def check_method(name: str, outer: OuterOptimizer) -> None:
    """Reject an unknown semi-synchronous method, or outer optimizer settings that it can't use.

    Raises:
        ConfigError: Describes the first violated rule.
    """
    if name not in METHODS:
        raise ConfigError(
            f"fault_tolerance.semi_sync_method = {name!r}: expected {', '.join(sorted(METHODS))}, or an empty string "
            "for synchronous training"
        )
    if name == "local_sgd" and outer != OuterOptimizer():
        raise ConfigError('[outer_optimizer] does not apply to "local_sgd", which only averages the weights; remove it')
    if name == "sparseloco" and outer != OuterOptimizer(lr=outer.lr):
        raise ConfigError(
            'outer_optimizer.momentum and nesterov do not apply to "sparseloco", which has no outer momentum; remove '
            "them, and tune fault_tolerance.error_decay instead"
        )
    if outer.lr is not None and not outer.lr > 0:
        raise ConfigError(f"outer_optimizer.lr = {outer.lr}: expected more than 0")
    if outer.nesterov and not outer.momentum:
        raise ConfigError("outer_optimizer.nesterov needs outer_optimizer.momentum; set nesterov = false")
    if outer.lr is None and (outer.momentum, outer.nesterov) != (0.9, True):
        raise ConfigError(
            f"outer_optimizer.momentum = {outer.momentum}, nesterov = {str(outer.nesterov).lower()} without a "
            "learning rate would be ignored, because both are then chosen automatically; set outer_optimizer.lr, or "
            "remove these settings"
        )


def check_load_step(rules: Checkpoint) -> None:
    """Check `checkpoint.load_step`.

    Raises:
        ConfigError: The step is out of range, or checkpointing is disabled.
    """
    if type(rules.load_step) is not int or (rules.load_step < 1 and rules.load_step != -1):
        raise ConfigError(
            f"checkpoint.load_step = {rules.load_step!r}: expected a step from 1, or -1 for the newest checkpoint"
        )
    if rules.load_step >= 0 and not rules.enable:
        raise ConfigError("checkpoint.load_step is set, but checkpoint.enable is false: remove one of them")
