"""Translates the fault-tolerance settings of torchtitan with torchft into outlast's.

    python -m outlast.titan.from_torchft.torchft_settings FILE REQUEST

The launcher, which must not import torch, runs this command to have a `ResolvedProgram` written to FILE.
"""

import dataclasses
import json
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from outlast.config import FaultToleranceSettings, host_and_port, lighthouse_address
from outlast.config.sources.conflicts import conflict_notices
from outlast.config.sources.flags import split_flags
from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import Candidate, Decision, Origin
from outlast.config.sources.torchtitan_args import FRAGMENTS, format_fragments, split_arguments
from outlast.config.timeouts import Timeouts
from outlast.errors import ConfigError
from outlast.titan import internals
from outlast.titan.from_torchft import torchft_config
from outlast.utils.host.sockets import address_towards, is_loopback
from outlast.utils.messages.log import logger
from outlast.utils.processes.entry_point import run_command
from outlast.utils.processes.safe_stdout import fast_exit

OUTER_LR = 0.7
"""The learning rate of torchtitan's outer optimizer. Its Nesterov momentum of 0.9 is outlast's default."""
_DILOCO_KEYS = ("num_fragments", FRAGMENTS, "fragment_sync_delay", "fragment_update_alpha", "should_quantize")
_DECIDING_KEYS = ("semi_sync_method", "num_fragments", FRAGMENTS, "process_group")
"""The settings that determine how the others are translated."""
_MANAGER_KEYS = ("timeout_ms", "use_async_quorum")
"""Settings of torchft's `Manager`, which outlast doesn't use."""
_UNUSED_VARIABLES = (
    *("TORCHFT_MANAGER_PORT", "TORCHFT_CONNECT_TIMEOUT_SEC", "TORCHFT_QUORUM_RETRIES", "TORCHFT_WATCHDOG_TIMEOUT_SEC"),
    *("TORCHFT_USE_BUCKETIZATION", "TORCHFT_USE_OTEL", "TORCHFT_TRIGGER_FR_ON_ABORT"),
)


@dataclass(frozen=True)
class ResolvedProgram:
    """What the arguments of `torchtitan.train` and the config that they name mean for outlast.

    Attributes:
        args: The arguments that remain for torchtitan.
        settings: outlast's settings, with values as in flags.
        ranks: The fewest ranks with which a group can have the config's parallelism.
        run_dir: The default run directory.
    """

    args: list[str]
    settings: dict[str, str]
    ranks: int
    run_dir: str


def resolve(args: Sequence[str], options: Sequence[str], announces: bool) -> ResolvedProgram:
    """Load the config that torchtitan's arguments name, and derive outlast's settings.

    Args:
        args: The arguments of `torchtitan.train`.
        options: outlast's options, which override the returned settings.
        announces: Whether to log the settings that are changed or ignored.

    Raises:
        ConfigError: The config can't be loaded, or has a setting that outlast can't follow.
        SystemExit: torchtitan has printed its help, or rejected an argument.
    """
    split = split_arguments(args)
    try:
        config = internals.load_config(split.torchtitan)
    except (ValueError, ImportError) as e:
        raise ConfigError(f"torchtitan can't load its config: {e}") from None
    sources = Sources(flags=split_flags([*split.outlast, *options]))
    notices = list[str]()
    settings = translate(config, split.fault_tolerance, sources, notices)
    if unused := [name for name in _UNUSED_VARIABLES if name in os.environ]:
        notices.append(f"ignoring {', '.join(unused)}, which only torchft's own classes read")
    for notice in notices if announces else ():
        logger.info(f"outlast: {notice}")
    layout = config.parallelism
    data_degree = layout.data_parallel_replicate_degree * max(layout.data_parallel_shard_degree, 1)
    ranks = data_degree * torchft_config.ranks_per_batch(config)
    return ResolvedProgram([*split.torchtitan], settings, ranks, str(Path(config.dump_folder, "outlast")))


def translate(config: Any, flags: Mapping[str, str], sources: Sources, notices: list[str]) -> dict[str, str]:
    """Return the outlast settings that have the effect of a torchtitan config's `fault_tolerance` section.

    Args:
        config: A trainer's config, with or without that section.
        flags: The values of torchtitan's `--fault_tolerance.*` flags, by key.
        sources: outlast's own flags, on some of which the translation depends.
        notices: Receives a line for each setting that isn't followed.

    Raises:
        ConfigError: A setting can't be followed.
    """
    section = torchft_config.fault_tolerance(config)
    values = (_values_of(section) if section else {}) | dict(flags)
    deciding = {f"fault_tolerance.{key}": key for key in _DECIDING_KEYS}
    own = [Candidate(name, values[key], Origin.TORCHTITAN) for name, key in deciding.items() if values.get(key)]
    decision = sources.add(own).preview(dict.fromkeys(deciding, str))
    values |= {deciding[name]: value for name, value in decision.values.items()}
    notices += conflict_notices(decision)
    method = values.pop("semi_sync_method", "").lower().replace("none", "")
    settings = {"fault_tolerance.semi_sync_method": method} if method else {}
    if section:
        unused: list[str] = [*_MANAGER_KEYS]
        if method != "diloco":
            unused += _DILOCO_KEYS
        if not method:
            unused.append("sync_steps")
        for key in unused:
            values.pop(key, None)  # torchtitan ignores them too
        if method == "diloco":
            values |= _fragments(config, values)
            settings["outer_optimizer.lr"] = str(OUTER_LR)
        values |= _process_group(values["process_group"], notices)
    values |= _longer_timeouts(values, method)
    return settings | {f"fault_tolerance.{key}": value for key, value in values.items() if value}


def _values_of(section: Any) -> dict[str, str]:
    """Return a `fault_tolerance` section as flag values, without the defaults that mean "not set"."""
    defaults = torchft_config.default_fault_tolerance()
    values = {f.name: getattr(section, f.name) for f in dataclasses.fields(defaults)}
    values[FRAGMENTS] = format_fragments(values[FRAGMENTS])
    for key in ("enable", "replica_id", "group_size", "min_replica_size", "process_group_timeout_ms"):
        if values[key] == getattr(defaults, key):
            del values[key]
    return {key: str(value).lower() if isinstance(value, bool) else str(value) for key, value in values.items()}


def _fragments(config: Any, values: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that split the model as torchtitan's DiLoCo does."""
    if (given := values[FRAGMENTS]).startswith("["):  # torchtitan then ignores num_fragments
        return {"num_fragments": str(given.count('"') // 2)} if '"' in given else {}
    if given or not values["num_fragments"].isdecimal() or int(values["num_fragments"]) < 2:
        return {}
    fragments = torchft_config.default_fragments(config, int(values["num_fragments"]))
    return {"num_fragments": str(len(fragments) or 1), FRAGMENTS: format_fragments(fragments)}


def _process_group(name: str, notices: list[str]) -> dict[str, str]:
    """Replace NCCL, the default of torchtitan's recipes, on a host that can't use it."""
    if name != "nccl" or torch.cuda.device_count():
        return {}
    notices.append('fault_tolerance.process_group = "nccl", but torch sees no GPU: using "gloo"')
    return {"process_group": "gloo"}


def _longer_timeouts(values: Mapping[str, str], method: str) -> dict[str, str]:
    """Return the timeouts that torchft's environment variables raise. They never lower one."""
    defaults = Timeouts.from_config(FaultToleranceSettings(semi_sync_method=method))
    raised = dict[str, str]()
    for variable, key, default_s in (
        ("TORCHFT_TIMEOUT_SEC", "process_group_timeout_ms", defaults.exchange),
        ("TORCHFT_QUORUM_TIMEOUT_SEC", "join_timeout_ms", defaults.busy_member),
    ):
        if not (text := os.environ.get(variable, "0")).isdecimal():
            raise ConfigError(f"{variable}={text!r}: expected a whole number of seconds")
        if int(text) > default_s and key not in values:
            raised[key] = str(int(text) * 1000)
    return raised


def reachable_host(given: Decision) -> list[Candidate]:
    """Return the default address that makes a group reachable from the lighthouse's network, as a torchft group is.

    Raises:
        UserError: The lighthouse's address is malformed, or there is no route to it.
    """
    if given.get("fault_tolerance.host") or given.get("fault_tolerance.interface"):
        return []
    settings = FaultToleranceSettings(lighthouse=given.get("fault_tolerance.lighthouse", ""))
    host, _ = host_and_port(lighthouse_address(settings))
    return [] if is_loopback(host) else [Candidate("fault_tolerance.host", address_towards(host), Origin.DEFAULT)]


def _write_resolved(args: list[str]) -> int:
    file = Path(args[0])
    request = json.loads(args[1])
    sys.path.insert(0, request["module_root"])
    file.write_text(json.dumps(dataclasses.asdict(resolve(request["args"], request["options"], announces=True))))
    return 0


if __name__ == "__main__":
    fast_exit(run_command(_write_resolved, sys.argv[1:]))
