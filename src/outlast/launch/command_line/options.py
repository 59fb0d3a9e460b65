"""Command-line options of `outlast launch`, `join`, `leave` and `kill`."""

import dataclasses
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from outlast.config import Alerts, Settings, host_and_port, with_run_dir
from outlast.config.context.placement import (
    Local,
    Placement,
    RayCluster,
    SharedDirectory,
    SharedStore,
    StandaloneLighthouse,
)
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.config.lighthouse_endpoint import job_token
from outlast.config.sources.conflicts import log_conflicts
from outlast.config.sources.parser import Sources
from outlast.config.sources.precedence import Decision, Origin
from outlast.config.sources.script_options import ScriptOptions
from outlast.core.network.keys import JobKey
from outlast.core.store.shared_settings import SCRIPT
from outlast.errors import ConfigError
from outlast.launch import chaos_schedule as chaos
from outlast.launch.command_line.front_end import LauncherFrontEnd
from outlast.launch.command_line.launch_config import LaunchConfig
from outlast.launch.command_line.setting_sources import decide_launch
from outlast.launch.helpers.alerts import resolve_destinations
from outlast.launch.helpers.dashboard import DEFAULT_ADDRESS, parse_address
from outlast.launch.multinode.liveness import answers
from outlast.launch.multinode.roster import Layout
from outlast.launch.multinode.roster_file import RosterFile
from outlast.launch.multinode.shared_files import DirectoryFiles
from outlast.launch.preemption_notice import NoticeSource
from outlast.launch.ray.settings import RaySettings, parse_settings
from outlast.utils.host.cpu_cores import usable_cores
from outlast.utils.host.gpus import count_gpus, gpu_shortage_error, has_driver
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.credentials import describe_stray_characters, has_credential_name
from outlast.utils.messages.log import logger
from outlast.utils.processes.signals import AFTER_GRACE_S
from outlast.utils.user_program import Program

MAX_GROUPS = 1000
MAX_RANKS = 1000
_POOL_KEYS = (
    "data_parallel",
    "groups",
    "training.accumulation",
    "fault_tolerance.group_size",
    "fault_tolerance.codec",
    "fault_tolerance.recheck",
)
"""The options and settings that are those of a pool, whatever value they are given."""


@dataclass(frozen=True)
class _Parsed(Settings, LaunchConfig):
    """What the launcher reads of the class that `with_launch_options` returns."""


@dataclass(frozen=True)
class LaunchOptions:
    """The validated options of a launch.

    Attributes:
        front_end: The kind of program that is launched.
        config: The run's settings, with fault tolerance enabled and `group_size` set.
        groups: Number of groups to start.
        ranks: Number of ranks per group.
        run_dir: The run directory, or empty to create a new one.
        config_file: The file that the config was read from, if any.
        schedule: The faults to inject.
        placement: Where the groups run, and how the hosts find each other.
        page: The dashboard's address, or empty to disable it.
        alerts: Alert settings, including the secret destinations that `config` omits.
        nodes: Number of hosts per group. Above 1, `groups` counts the groups of all hosts.
        origins: Where the settings and options come from, by key. The others have their defaults.
        is_open: Whether other hosts add an unknown number of groups, so that `group_size` is only a lower bound.
        ray: The Ray cluster on which the groups run, if any.
        notice: The service to poll for a preemption notice, if any.
        program: The user's script or module. None for a trainer class.
        script_options: The options that apply only to such a program.
        launched_at: The Unix time at which this launcher started, if it runs such a program on all groups of the job.
        has_found_run: Whether it continues a run that the user hasn't named by a directory or a store.
    """

    front_end: LauncherFrontEnd
    config: Settings
    groups: int
    ranks: int
    run_dir: str
    config_file: str | None
    schedule: chaos.Schedule
    placement: Placement = field(default_factory=Local)
    page: str = ""
    alerts: Alerts = field(default_factory=Alerts)
    nodes: int = 1
    origins: Mapping[str, Origin] = field(default_factory=dict)
    is_open: bool = False
    ray: RaySettings | None = None
    notice: NoticeSource | None = None
    program: Program | None = None
    script_options: ScriptOptions = field(default_factory=ScriptOptions)
    launched_at: float | None = None
    has_found_run: bool = False

    @property
    def has_host(self) -> bool:
        """Whether the command line sets `fault_tolerance.host`, even to its default."""
        return self.origins.get("fault_tolerance.host", Origin.DEFAULT) > Origin.FILE

    @property
    def with_others(self) -> bool:
        """Whether other launchers take part through the shared run directory or the checkpoint store."""
        return isinstance(self.placement, SharedDirectory | SharedStore)

    @property
    def lighthouse(self) -> str:
        """The URL of a standalone lighthouse through which other launchers take part, or ""."""
        return self.placement.url if isinstance(self.placement, StandaloneLighthouse) else ""

    @property
    def uses_store(self) -> bool:
        """Whether the hosts share the checkpoint store, and no run directory."""
        return isinstance(self.placement, SharedStore) or self.placement == RayCluster(shares_run_dir=False)

    @property
    def is_script(self) -> bool:
        """Whether a user's program is launched."""
        return self.front_end.name == SCRIPT

    @property
    def has_one_spanning_group(self) -> bool:
        """Whether a script runs as a single group on several hosts, as it would under torchrun."""
        return self.is_script and self.nodes > 1 and self.groups == 1

    @property
    def has_pool_options(self) -> bool:
        """Whether an option or a setting is given that only matters if groups share a script's steps."""
        ft = self.config.fault_tolerance
        has_other_groups = bool(ft.lighthouse) or not (self.nodes > 1 or isinstance(self.placement, Local))
        if has_other_groups or self.groups > 1 or ft.min_replica_size > 1 or ft.semi_sync_method:
            return True
        if self.origins.get("data_parallel") is Origin.STORED:  # an earlier launch of the run has given it
            return True
        if any(self.origins.get(key, Origin.DEFAULT).is_explicit for key in _POOL_KEYS):
            return True
        return self.script_options.has_integration_arguments

    @property
    def has_own_run_dir(self) -> bool:
        """Whether other hosts take part that don't share the run directory."""
        return bool(self.lighthouse) or self.uses_store

    @property
    def local_ranks(self) -> int:
        """The number of ranks that start on this host."""
        return self.groups * self.ranks if self.nodes == 1 else self.ranks // self.nodes

    @property
    def stop_s(self) -> float:
        """The time that ranks have to exit after they were asked to stop."""
        return self.config.checkpoint.stop_grace_s + AFTER_GRACE_S

    def with_fault_tolerance(self, **changes: Any) -> "LaunchOptions":
        """Return a copy with other values in the `fault_tolerance` section."""
        ft = dataclasses.replace(self.config.fault_tolerance, **changes)
        return dataclasses.replace(self, config=dataclasses.replace(self.config, fault_tolerance=ft))

    def resume_command(self, run_dir: Path, store: str = "") -> str:
        """Return the command that resumes the run with the same groups, from `store` if that has the newest state.

        In a multi-host run the stored config doesn't record this host's share, so the command includes it.
        """
        if self.ray or self.origins.get("fault_tolerance.public_address") is Origin.FLAG:  # which isn't stored
            return "the same command"
        if self.uses_store:
            return "the same command, on any host"
        if store and not (self.with_others or self.config.fault_tolerance.bucket):  # this disk may be about to vanish
            return f"the command that started the run, on any host, with the store {store}"
        command = ["outlast", "launch", "--run-dir", str(run_dir)]
        if self.nodes > 1:
            return shlex.join([*command, "--nodes-per-group", str(self.nodes)])
        if self.with_others:
            command += ["--with-others"]
        if self.lighthouse:
            command += ["--lighthouse", self.lighthouse]
        if self.lighthouse and self.config.fault_tolerance.bucket:
            command += ["--bucket", self.config.fault_tolerance.bucket]
        if self.with_others or self.lighthouse:
            command += ["--groups", str(self.groups)]
            if self.config.fault_tolerance.semi_sync_method:  # hosts may differ in their number of ranks
                command += ["--ranks-per-group", str(self.ranks)]
        return shlex.join(command)


def with_launch_options(cls: type[Settings]) -> type[Any]:
    """Return a dataclass that has the launcher's options besides the sections of a settings class."""
    return dataclasses.make_dataclass("LaunchConfig", [], bases=(cls, LaunchConfig), frozen=True)


def build_options(sources: Sources, front_end: LauncherFrontEnd) -> LaunchOptions:
    """Decide and validate the options of `outlast launch`, and derive the numbers of groups and ranks.

    Raises:
        ConfigError: The options are invalid.
    """
    decision = decide_launch(sources, front_end)
    parsed: _Parsed = front_end.build(decision, with_launch_options(front_end.settings_class))
    script_options = ScriptOptions.from_dict(decision.explicit_values)
    run_dir = _choose_run_dir(parsed)
    ray = parse_settings(parsed.ray, parsed.ray_resources, _placement_flags(parsed, decision))

    nodes = parsed.nodes_per_group
    if not 1 <= nodes <= MAX_RANKS:
        raise ConfigError(f"--nodes-per-group {nodes}: expected 1 to {MAX_RANKS}")
    ranks = _choose_ranks(parsed, decision)
    ddp_ranks = 1 if front_end.has_mesh else ranks
    groups = _choose_groups(parsed, decision, ddp_ranks, front_end.default_groups)
    group_size, is_open = _choose_group_size(parsed, decision, groups, ddp_ranks)
    config = _build_config(parsed, front_end.settings_class, group_size, ranks)
    front_end.check(config, ranks)

    schedule = chaos.parse(parsed.chaos, parsed.chaos_seed)
    if nodes > 1:
        _check_spanning_groups(parsed, run_dir, ranks)
        _check_other_hosts(Path(run_dir), Layout(nodes, ranks, groups))
    url = "" if _counts_all_groups(parsed) else _check_multi_host(parsed, run_dir, groups)
    page = "" if parsed.page == "off" else parsed.page
    parse_address(page or DEFAULT_ADDRESS)
    placement = _choose_placement(parsed, url, decision, run_dir)
    alerts = resolve_destinations(parsed.alerts)
    log_conflicts(decision, has_launcher=True)
    _warn_of_stray_characters()
    if isinstance(placement, SharedDirectory) and nodes == 1 and config.checkpoint.store:
        logger.info(
            f"outlast launch: notice: hosts find each other in {run_dir}, so they must share that directory; "
            "to use checkpoint.store for that, set OUTLAST_TOKEN, and start with another run directory"
        )
    return LaunchOptions(
        front_end,
        config,
        groups,
        ranks,
        run_dir,
        sources.file,
        schedule,
        placement=placement,
        page=page,
        alerts=alerts,
        nodes=nodes,
        origins=decision.origins,
        is_open=is_open,
        ray=ray,
        notice=NoticeSource(parsed.preemption_notice) if parsed.preemption_notice else None,
        script_options=script_options,
    )


def _warn_of_stray_characters() -> None:
    """Name the tokens and keys that were pasted badly. Cleaning `OUTLAST_TOKEN` would invalidate a run's signatures."""
    for name, value in sorted(os.environ.items()):
        is_one_line = len(value.strip().splitlines()) == 1  # unlike a key in PEM format
        if has_credential_name(name) and is_one_line and (stray := describe_stray_characters(value)):
            logger.warning(f"outlast launch: warning: {name} {stray}, which counts as part of it; check its value")


def _choose_run_dir(parsed: _Parsed) -> str:
    """Return the run directory, and reject different values under its two names."""
    if parsed.run_dir and parsed.job.run_dir and Path(parsed.run_dir).absolute() != Path(parsed.job.run_dir).absolute():
        raise ConfigError(
            f"--run-dir {parsed.run_dir} contradicts job.run_dir = {parsed.job.run_dir}: give one of them"
        )
    return parsed.run_dir or parsed.job.run_dir


def _counts_all_groups(parsed: _Parsed) -> bool:
    """Return whether `--groups` counts the groups of the entire run, and not only those on this host."""
    return parsed.nodes_per_group > 1 or not (parsed.with_others or parsed.lighthouse)


def _choose_ranks(parsed: _Parsed, decision: Decision) -> int:
    """Return the number of ranks per group, and reject a shard degree that contradicts it."""
    degree = parsed.parallelism.data_parallel_shard_degree
    if parsed.ranks_per_group is not None:
        ranks = parsed.ranks_per_group
    elif degree > 0:
        ranks = degree
    else:
        ranks = parsed.nodes_per_group
    if not 1 <= ranks <= MAX_RANKS:
        raise ConfigError(f"--ranks-per-group {ranks}: expected 1 to {MAX_RANKS}")
    if degree not in (-1, ranks) and decision.origin("parallelism.data_parallel_shard_degree") is not Origin.STORED:
        raise ConfigError(
            f"--ranks-per-group {ranks} contradicts parallelism.data_parallel_shard_degree = {degree}: remove that "
            "setting, the launcher sets it"
        )
    return ranks


def _choose_groups(parsed: _Parsed, decision: Decision, ddp_ranks: int, default: int) -> int:
    """Return the number of groups to start, and reject a `fault_tolerance.group_size` that contradicts it.

    Each group stands for `ddp_ranks` of the ranks that `--data-parallel` counts.
    """
    size = parsed.fault_tolerance.group_size
    origin = decision.origin("fault_tolerance.group_size")
    data_parallel = decision.explicit_values.get("data_parallel")
    counts_all_groups = _counts_all_groups(parsed)
    is_site = bool(parsed.lighthouse and parsed.fault_tolerance.bucket)
    if parsed.groups is not None:
        groups = parsed.groups
    elif is_site or (data_parallel and not counts_all_groups):
        groups = 1
    elif data_parallel and not origin.is_explicit:
        groups = _needed_groups(data_parallel, ddp_ranks)
    elif origin is not Origin.DEFAULT:
        groups = size
    else:
        groups = default
    if not 1 <= groups <= MAX_GROUPS:
        raise ConfigError(f"--groups {groups}: expected 1 to {MAX_GROUPS}")
    if origin.is_explicit and counts_all_groups and groups != size:
        raise ConfigError(
            f"--groups {groups} contradicts fault_tolerance.group_size = {size}: remove that setting, "
            "the launcher sets it"
        )
    return groups


def _choose_group_size(parsed: _Parsed, decision: Decision, groups: int, ddp_ranks: int) -> tuple[int, bool]:
    """Return the run's `fault_tolerance.group_size`, and whether it is only a lower bound."""
    if _counts_all_groups(parsed):
        return groups, False
    # In semi-synchronous mode, group_size determines the batch size of inner steps, so a resumed run keeps it.
    is_semi_sync = bool(parsed.fault_tolerance.semi_sync_method)
    origin = decision.origin("fault_tolerance.group_size")
    if origin.is_explicit or (origin is Origin.STORED and is_semi_sync):
        return parsed.fault_tolerance.group_size, False
    # The number of groups on other hosts is unknown.
    if is_semi_sync and (data_parallel := decision.explicit_values.get("data_parallel")):
        return _needed_groups(data_parallel, ddp_ranks), True
    return parsed.fault_tolerance.min_replica_size, True


def _build_config(parsed: _Parsed, settings_class: type[Settings], group_size: int, ranks: int) -> Settings:
    """Return the run's settings, with the values that the launcher controls and without secrets."""
    sections = {f.name: getattr(parsed, f.name) for f in dataclasses.fields(settings_class)}
    sections["fault_tolerance"] = dataclasses.replace(parsed.fault_tolerance, group_size=group_size)
    sections["parallelism"] = dataclasses.replace(parsed.parallelism, data_parallel_shard_degree=ranks)
    sections["alerts"] = parsed.alerts.without_secrets()
    return settings_class(**sections)


def _choose_placement(parsed: _Parsed, lighthouse: str, decision: Decision, run_dir: str) -> Placement:
    """Return the placement that validated options describe. `lighthouse` is the URL of `--lighthouse`, or empty."""
    names_run_dir = any(decision.explicit_values.get(key) for key in ("run_dir", "job.run_dir"))
    if parsed.ray:
        return RayCluster(shares_run_dir=names_run_dir or not parsed.checkpoint.store)
    if lighthouse:
        return StandaloneLighthouse(lighthouse)
    if parsed.nodes_per_group > 1:
        return SharedDirectory() if names_run_dir else SharedStore()
    if not parsed.with_others:
        return Local()
    # Hosts may not share a directory although they give it one name, but they all reach the store.
    can_use_store = bool(parsed.checkpoint.store and job_token()) and not DirectoryFiles(Path(run_dir)).is_in_use()
    return SharedStore() if can_use_store or not names_run_dir else SharedDirectory()


def _needed_groups(data_parallel: int, ranks: int) -> int:
    """Return the number of groups with `ranks` ranks that together have those of `--data-parallel`."""
    if data_parallel % ranks:
        raise ConfigError(
            f"--data-parallel {data_parallel} with {ranks} ranks per group: expected a multiple of {ranks}, because it "
            "counts the ranks of all groups; with a mesh, where it counts groups, give --groups too"
        )
    return data_parallel // ranks


def _placement_flags(parsed: _Parsed, decision: Decision) -> dict[str, object]:
    """Return the values of the options that say where groups run and how they find each other, by name."""
    return {
        "--nodes-per-group": parsed.nodes_per_group > 1,
        "--with-others": parsed.with_others,
        "--lighthouse": parsed.lighthouse,
        "fault_tolerance.lighthouse": parsed.fault_tolerance.lighthouse,
        "fault_tolerance.host": decision.origin("fault_tolerance.host") > Origin.FILE,
        "fault_tolerance.public_address": parsed.fault_tolerance.public_address,
    }


def _check_spanning_groups(parsed: _Parsed, run_dir: str, ranks: int) -> None:
    """Validate the options of a launch whose groups span several hosts."""
    flag = f"--nodes-per-group {parsed.nodes_per_group}"
    if ranks % parsed.nodes_per_group:
        noun = "ranks" if ranks > 1 else "rank"
        raise ConfigError(
            f"{flag} with {ranks} {noun} per group: expected a multiple of the number of hosts; "
            "--ranks-per-group counts the ranks on all hosts of a group"
        )
    if parsed.lighthouse or not run_dir:
        also = ", and remove --lighthouse" if parsed.lighthouse else ""
        raise ConfigError(
            f"{flag} needs a place where the hosts find each other: give the same --checkpoint.store on every host, "
            f"or the same --run-dir on a shared file system{also}"
        )
    if parsed.fault_tolerance.lighthouse:
        raise ConfigError(f"{flag} determines the lighthouse address: remove fault_tolerance.lighthouse")
    if parsed.chaos:
        raise ConfigError(f"--chaos with {flag}: every host would inject each fault; use `outlast kill` on one host")


def _check_other_hosts(run_dir: Path, layout: Layout) -> None:
    """Reject a layout that differs from a live host's, before this launch changes the run's stored settings."""
    files = DirectoryFiles(run_dir)
    try:
        hosts = RosterFile(files).read().hosts
        key = JobKey.from_token(files.read("token"))
    except OSError:
        return  # this host is the first, or creating the run directory reports the error
    if other := next((host for host in hosts if host.layout != layout and answers(key, host)), None):
        raise ConfigError(
            f"this host has {layout}, but {other.name} has {other.layout}: run the same command on every host"
        )


def _check_multi_host(parsed: _Parsed, run_dir: str, groups: int) -> str:
    """Validate the options of a multi-host launch. Return the URL of `--lighthouse`, or "" if it isn't set."""
    if parsed.with_others and parsed.lighthouse:
        raise ConfigError("--with-others starts a lighthouse, and --lighthouse names a running one: give one of them")
    if parsed.with_others and not run_dir:
        raise ConfigError(
            "--with-others needs a place where the hosts find each other: give the same --checkpoint.store on every "
            "host, or the same --run-dir on a shared file system"
        )
    flag = "--with-others" if parsed.with_others else "--lighthouse"
    if parsed.fault_tolerance.lighthouse:
        raise ConfigError(f"{flag} determines the lighthouse address: remove fault_tolerance.lighthouse")
    if groups > REPLICA_IDS_PER_LAUNCHER:
        raise ConfigError(f"--groups {groups} {flag}: expected at most {REPLICA_IDS_PER_LAUNCHER} per host")
    if not parsed.lighthouse:
        return ""
    url = parsed.lighthouse if "://" in parsed.lighthouse else f"http://{parsed.lighthouse}"
    host_and_port(url)
    return url


def check_gpus(options: LaunchOptions, shards: bool, gpus_per_rank: int = 1) -> None:
    """Reject a launch that has too few GPUs, so that groups with a GPU don't wait forever for groups without one.

    Counting GPUs takes seconds, so it is done only when the number matters. If it fails, each rank checks for itself.

    Args:
        options: The launch options.
        shards: Whether a group's ranks use NCCL whenever there is a GPU. False for a script, which may stay on the CPU.
        gpus_per_rank: The number of GPUs that each rank takes.

    Raises:
        ConfigError: There are too few GPUs.
    """
    device = options.config.training.device
    nccl_across_groups = options.config.fault_tolerance.process_group == "nccl"
    nccl = nccl_across_groups or (shards and options.ranks > 1 and device != "cpu" and has_driver())
    if options.ray or not (nccl or (shards and device == "cuda")) or (num_gpus := count_gpus()) is None:
        return
    if nccl_across_groups and not num_gpus:
        raise ConfigError('fault_tolerance.process_group = "nccl", but torch sees no GPU; use "gloo"')
    if reason := gpu_shortage_error(num_gpus, device, options.local_ranks if nccl else 0, gpus_per_rank):
        raise ConfigError(reason)


def group_config(config: Settings, number: int, *, run_dir: Path, lighthouse: str, threads: int) -> Settings:
    """Return the config for the ranks of group `number`."""
    return dataclasses.replace(
        with_run_dir(config, str(run_dir)),
        training=dataclasses.replace(config.training, threads=threads),
        fault_tolerance=dataclasses.replace(config.fault_tolerance, replica_id=number, lighthouse=lighthouse),
    )


def threads_per_rank(config: Settings, ranks: int) -> int:
    """Return `training.threads` if it is set, otherwise an equal share of the usable cores for each rank."""
    return config.training.threads or max(1, usable_cores() // ranks)


@dataclass(frozen=True)
class JoinOptions:
    """Options of `outlast join`: either a number of groups to add, or specific group numbers."""

    run_dir: Path
    groups: int
    numbers: list[int]


@dataclass(frozen=True)
class LeaveOptions:
    """Options of `outlast leave`."""

    run_dir: Path
    numbers: list[int]
    force: bool


@dataclass(frozen=True)
class KillOptions:
    """Options of `outlast kill`. Targets are process names such as `g1`, `g1.0` or `lighthouse`."""

    run_dir: Path
    targets: list[str]


def read_join_options(args: Sequence[str]) -> JoinOptions:
    """Parse the arguments of `outlast join`.

    Raises:
        ConfigError: The arguments are invalid.
    """
    parser = _make_parser("join", "Add replica groups to a running `outlast launch`.")
    parser.add_argument(
        "group", metavar="GROUP", nargs="*", help="group to restart after it left or failed permanently: g2 or 2"
    )
    parser.add_argument(
        "--groups", type=int, metavar="N", help="number of groups to add (default: 1); free group numbers are reused"
    )
    parsed = parser.parse_args(args)
    if parsed.group and parsed.groups is not None:
        raise ConfigError(f"got both --groups {parsed.groups} and {' '.join(parsed.group)}: expected one of the two")
    groups = 1 if parsed.groups is None else parsed.groups
    if not 1 <= groups <= MAX_GROUPS:
        raise ConfigError(f"--groups {groups}: expected 1 to {MAX_GROUPS}")
    return JoinOptions(_check_run_dir(parsed.run), groups, _parse_group_numbers(parsed.group))


def read_leave_options(args: Sequence[str]) -> LeaveOptions:
    """Parse the arguments of `outlast leave`.

    Raises:
        ConfigError: The arguments are invalid.
    """
    parser = _make_parser(
        "leave",
        "Remove replica groups from a running `outlast launch` after their current step, and wait until they exit.",
    )
    parser.add_argument("group", metavar="GROUP", nargs="+", help="group to remove: g2 or 2")
    parser.add_argument(
        "--force", action="store_true", help="remove the groups even if training cannot continue without them"
    )
    parsed = parser.parse_args(args)
    return LeaveOptions(_check_run_dir(parsed.run), _parse_group_numbers(parsed.group), parsed.force)


def read_kill_options(args: Sequence[str]) -> KillOptions:
    """Parse the arguments of `outlast kill`.

    Raises:
        ConfigError: The arguments are invalid.
    """
    parser = _make_parser(
        "kill", "Test fault tolerance: send SIGKILL to processes of a running `outlast launch`, which restarts them."
    )
    # The launcher rejects an empty list, because only it knows the valid targets. A plain run has none.
    parser.add_argument("target", metavar="TARGET", nargs="*", help="a group (g2 or 2), a rank (g2.0), or lighthouse")
    parsed = parser.parse_args(args)
    for target in parsed.target:
        if not re.fullmatch(rf"g?[0-9]{{1,9}}(\.[0-9]{{1,9}})?|{chaos.LIGHTHOUSE}", target):
            raise ConfigError(f"{target!r}: expected a group (g2), a rank (g2.0), or lighthouse")
    return KillOptions(_check_run_dir(parsed.run), [f"g{t}" if t[0].isdecimal() else t for t in parsed.target])


def _make_parser(command: str, description: str) -> Parser:
    parser = Parser(f"outlast {command}", description=description, allow_abbrev=False)
    parser.add_argument("run", metavar="RUN", type=Path, help="run directory")
    return parser


def _check_run_dir(path: Path) -> Path:
    if not path.is_dir():
        raise ConfigError(f"{path}: no such run directory; give the one that `outlast launch` printed")
    return path.absolute()


def _parse_group_numbers(groups: Sequence[str]) -> list[int]:
    for group in groups:
        if not re.fullmatch(r"g?[0-9]{1,9}", group):
            raise ConfigError(f"{group!r}: expected a group, like g2 or 2")
    return [int(group.removeprefix("g")) for group in groups]
