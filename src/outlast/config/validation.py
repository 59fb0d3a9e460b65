"""Validation of the core's settings before a run starts."""

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from outlast.config.fault_tolerance import METHODS, FaultToleranceSettings, OuterOptimizer
from outlast.config.ports import MAX_PORT, MIN_PORT, split_public_address
from outlast.config.settings import Settings, leaf_values
from outlast.config.store_urls import check_store
from outlast.errors import ConfigError

Bound = tuple[Callable[[float], bool], str]
"""A test of a setting's value, and what it expects, in words."""
POSITIVE: Bound = (lambda value: value > 0, "more than 0")
NON_NEGATIVE: Bound = (lambda value: value >= 0, "0 or more")
BELOW_ONE: Bound = (lambda value: 0 <= value < 1, "at least 0 and less than 1")
UP_TO_ONE: Bound = (lambda value: 0 <= value <= 1, "0 to 1")

_LIMITS = {"training.threads": 4096, "training.min_unit_ms": 86_400_000, "training.seed": 2**63}
_BOUNDS: Mapping[Bound, Sequence[str]] = {
    POSITIVE: (
        *("training.steps", "training.max_skipped_steps", "checkpoint.interval", "alerts.no_step_s"),
        *(f"fault_tolerance.{key}" for key in ("group_size", "min_replica_size", "sync_steps", "num_fragments")),
    ),
    NON_NEGATIVE: (
        *("training.threads", "checkpoint.interval_s", "checkpoint.max_restore_gb"),
        *(f"checkpoint.{key}" for key in ("keep_latest_k", "keep_every", "max_unsaved_steps", "stop_grace_s")),
        *(f"fault_tolerance.{key}" for key in ("replica_id", "max_rollback_s", "sync_seconds", "fragment_sync_delay")),
    ),
    BELOW_ONE: ("outer_optimizer.momentum", "fault_tolerance.fragment_update_alpha"),
    UP_TO_ONE: ("fault_tolerance.recheck", "fault_tolerance.error_decay"),
}


def check_settings(c: Settings, ranks: int = 1) -> None:
    """Reject settings with which no program can run. Network addresses are checked later, when they are opened.

    Args:
        c: The settings.
        ranks: The number of ranks in this replica group.

    Raises:
        ConfigError: Describes the first violated rule.
    """
    for name, value in leaf_values(c):
        if isinstance(value, float) and not math.isfinite(value):
            raise ConfigError(f"{name} = {value}: expected a finite number")
        limit = _LIMITS.get(name, 2**31 if isinstance(value, int) else math.inf)
        if isinstance(value, int | float) and value >= limit:
            raise ConfigError(f"{name} = {value}: expected less than {limit}")
        if isinstance(value, str) and any(0xD800 <= ord(c) <= 0xDFFF for c in value):
            raise ConfigError(f"{name} = {value!r}: expected UTF-8 text")
    check_bounds(c, _BOUNDS)
    c.checkpoint.check()
    degree = c.parallelism.data_parallel_shard_degree
    if degree not in (-1, ranks):
        noun = "ranks" if ranks > 1 else "rank"
        raise ConfigError(
            f"parallelism.data_parallel_shard_degree = {degree}, but the group has {ranks} {noun}: "
            f"expected {ranks}, or -1 to use all ranks"
        )
    if c.fault_tolerance.enable:
        _check_fault_tolerance(c)
    _check_semi_sync(c)
    check_store("checkpoint.store", c.checkpoint.store)
    check_store("fault_tolerance.bucket", c.fault_tolerance.bucket)


def check_bounds(c: Settings, bounds: Mapping[Bound, Sequence[str]]) -> None:
    """Reject the first setting that is given and violates its bound. `bounds` lists the settings that have each."""
    values = dict(leaf_values(c))
    for (is_valid, expected), names in bounds.items():
        for name in names:
            if values[name] is not None and not is_valid(values[name]):
                raise ConfigError(f"{name} = {values[name]}: expected {expected}")


def changed_fields(section: Any) -> list[tuple[dataclasses.Field[Any], Any]]:
    """Return each field of a section that differs from its default, with its value."""
    return [(f, value) for f in dataclasses.fields(section) if (value := getattr(section, f.name)) != f.default]


def _check_fault_tolerance(c: Settings) -> None:
    f = c.fault_tolerance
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
    _check_ports(f)
    check_timeouts(f)


def check_timeouts(f: FaultToleranceSettings) -> None:
    """Raise `ConfigError` if a timeout is too short for `detection`."""
    least_ms = round(2000 * f.detection_s)
    for name in ("process_group_timeout_ms", "join_timeout_ms", "microbatch_timeout_ms"):
        value = getattr(f, name)
        if value is not None and value < least_ms:
            raise ConfigError(
                f"fault_tolerance.{name} = {value} is too short for detection = {f.detection}: expected at least "
                f"twice the detection time, {least_ms}, or leave it unset"
            )


def _check_ports(f: FaultToleranceSettings) -> None:
    if f.port_range and min(f.ports, default=0) < MIN_PORT:
        raise ConfigError(
            f"fault_tolerance.port_range = {f.port_range!r}: expected distinct ports from {MIN_PORT} to {MAX_PORT}, "
            "like 30000-30002 or 30000,30005"
        )
    host, ports = split_public_address(f.public_address)
    if f.public_address and (host in ("", "0.0.0.0", "::") or (ports and not f.public_ports)):
        raise ConfigError(
            f"fault_tolerance.public_address = {f.public_address!r}: expected a host and perhaps distinct ports, like "
            "203.0.113.7, 203.0.113.7:41000-41002 or [2001:db8::7]:41000,41005"
        )
    if len(f.public_ports) != len(f.ports):
        raise ConfigError(
            f"fault_tolerance.public_address = {f.public_address!r} and port_range = {f.port_range!r} have "
            f"{len(f.public_ports)} and {len(f.ports)} ports: expected one public port for each on which this host "
            "listens, in the same order"
        )


def _check_semi_sync(c: Settings) -> None:
    """Reject semi-synchronous settings that conflict with each other or would be ignored."""
    f = c.fault_tolerance
    o = c.outer_optimizer
    _check_sparsity(f)
    if not f.semi_sync_method:
        _check_synchronous(f, o)
        return
    if f.mixed_hardware:
        raise ConfigError("fault_tolerance.mixed_hardware: remove it, since semi-synchronous groups may always differ")
    check_method(f.semi_sync_method, o)
    _check_fragments(f)
    _check_codec(f)


def _check_sparsity(f: FaultToleranceSettings) -> None:
    """Reject SparseLoCo's settings with another method, and a density that is out of range."""
    for field, value in changed_fields(f):
        if field.metadata.get("sparseloco") and not f.is_sparse:
            raise ConfigError(
                f'fault_tolerance.{field.name} = {value} needs fault_tolerance.semi_sync_method = "sparseloco"'
            )
    if not 0 < f.density <= 0.5:
        raise ConfigError(f"fault_tolerance.density = {f.density}: expected a fraction above 0 and at most 0.5")


def _check_synchronous(f: FaultToleranceSettings, o: OuterOptimizer) -> None:
    """Reject the settings that synchronous training would ignore."""
    for name, section in (("fault_tolerance", f), ("outer_optimizer", o)):
        for field, value in changed_fields(section):
            if field.name == "fragment_update_alpha" and value == 0:  # what its default means here; runs store that
                continue
            if field.metadata.get("semi_sync"):
                raise ConfigError(f"{name}.{field.name} = {value!r} needs fault_tolerance.semi_sync_method")
    if f.codec not in ("", "fp32", "bf16", "int8"):
        raise ConfigError(
            f"fault_tolerance.codec = {f.codec!r} needs fault_tolerance.semi_sync_method; in synchronous training, "
            'use "bf16" or "int8"'
        )
    if f.bucket:
        raise ConfigError(
            "fault_tolerance.bucket needs fault_tolerance.semi_sync_method, such as diloco: a bucket is too slow "
            "for the exchange in every step of synchronous training"
        )
    if f.outer_device != "model":
        raise ConfigError(f"fault_tolerance.outer_device = {f.outer_device!r} needs fault_tolerance.semi_sync_method")


def _check_fragments(f: FaultToleranceSettings) -> None:
    """Reject fragment settings that don't fit each other or `sync_steps`."""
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


def _check_codec(f: FaultToleranceSettings) -> None:
    """Reject quantization or error feedback with a codec to which it doesn't apply."""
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
