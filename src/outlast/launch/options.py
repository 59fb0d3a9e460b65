"""Command-line options of `outlast launch`, `join`, `leave` and `kill`."""

import dataclasses
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from outlast.config import Alerts, FaultToleranceSettings, Settings, host_and_port, with_run_dir
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.config.parser import last_value, take_config_file, value_in_file, with_long_names
from outlast.config.placement import Local, Placement, RayCluster, SharedDirectory, SharedStore, StandaloneLighthouse
from outlast.config.script_options import ScriptOptions
from outlast.errors import ConfigError
from outlast.launch import chaos_schedule as chaos
from outlast.launch.alerts import resolve_destinations
from outlast.launch.bucket import default_run_dir, with_bucket_settings
from outlast.launch.dashboard import DEFAULT_ADDRESS, parse_address
from outlast.launch.front_end import LauncherFrontEnd
from outlast.launch.multinode.liveness import answers
from outlast.launch.multinode.roster import Layout
from outlast.launch.multinode.roster_file import RosterFile
from outlast.launch.multinode.shared_files import DirectoryFiles
from outlast.launch.preemption_notice import NoticeSource
from outlast.launch.ray.settings import RaySettings, parse_settings
from outlast.state.storage.checkpoint_files import CONFIG, trained_config_file
from outlast.state.storage.shared_settings import SCRIPT
from outlast.utils.cli_args import Parser
from outlast.utils.cpu_cores import usable_cores
from outlast.utils.gpus import count_gpus, gpu_shortage_error, has_driver
from outlast.utils.log import logger
from outlast.utils.signals import AFTER_GRACE_S
from outlast.utils.sockets import is_local_host
from outlast.utils.user_program import Program

DEFAULT_GROUPS = 3
MAX_GROUPS = 1000
MAX_RANKS = 1000


@dataclass(frozen=True)
class LaunchConfig:
    """Train with several replica groups on this host.

    `outlast launch [OPTIONS]` runs the built-in trainer. `outlast launch SCRIPT.py [OPTIONS] [-- ARGS]` runs your
    script, and `outlast launch -m PACKAGE.MODULE [OPTIONS] [-- ARGS]` your module, as `python -m` does.
    """

    config: str = ""
    """TOML config file, or the name of a bundled config (`outlast config --help` lists them). Default: the config in
    --run-dir if it holds a run, otherwise the built-in defaults."""
    groups: int | None = None
    """Number of replica groups to run on this host. Default: fault_tolerance.group_size if it is set; as many as
    --data-parallel needs, or one if other hosts take part; the previous number when resuming; otherwise 3."""
    ranks_per_group: int | None = None
    """Number of processes in each replica group, typically one per GPU. The built-in trainer shards the model across
    them (--parallelism.data_parallel_shard_degree). Default: the previous number when resuming, otherwise 1."""
    nodes_per_group: int = 1
    """Number of hosts that each replica group spans. Run the same command on every host, which finds the others as with
    --with-others. --groups and --ranks-per-group then count across all hosts, and further hosts are spares."""
    run_dir: str = ""
    """Run directory; same as --job.run_dir. It replaces the directory that a script passes to `outlast.run`. If it
    already holds a run, that run is resumed. Default: a new directory, runs/NAME-TIME."""
    with_others: bool = False
    """Train across hosts: join every other `outlast launch --with-others` that has the same --run-dir on a shared file
    system or, without --run-dir, the same --checkpoint.store and OUTLAST_TOKEN. Hosts may come and go at any time."""
    lighthouse: str = ""
    """Train across hosts without a shared file system: HOST:PORT or http(s):// URL of an `outlast lighthouse`. All
    launchers with the same lighthouse and OUTLAST_TOKEN train one run."""
    bucket: str = ""
    """Train across the internet, with no open port: exchange semi-synchronous rounds through this object store, such as
    s3://bucket/mine. Needs --lighthouse and OUTLAST_TOKEN. Without --config, join the run in the bucket with its
    settings. Changes the defaults to one group, the bucket as checkpoint.store, and fault_tolerance.detection = "wan".
    See `outlast docs internet`."""
    ray: str = ""
    """Run the groups on a Ray cluster: its head node's HOST:PORT, or "auto", also inside `ray job submit`. Needs
    --checkpoint.store or, with --run-dir, a file system that all nodes share. See `outlast docs clusters`."""
    ray_resources: str = ""
    """Ray resources of each group, such as CPU=8,GPU=2,accelerator_type:A100=0.01. Default, for each rank:
    training.threads CPUs, and a GPU if the cluster has any or training.device is "cuda"."""
    preemption_notice: str = ""
    """Poll this host's cloud provider, and stop as on SIGTERM when it announces a preemption. PROVIDER=URL replaces the
    address of its metadata service. A plain URL gives notice by answering with any text but "false". Default: off."""
    page: str = DEFAULT_ADDRESS
    """Address of the web dashboard: HOST:PORT, or "off". If the port is in use, a free one is chosen. The dashboard
    starts when it is first opened, and requires an access token on any address other than loopback."""
    chaos: str = ""
    """Faults to inject, for example "kill every 10s" or "kill g1 at step 30; stop 1 every 8s for 2s". See
    `outlast docs launch` for the grammar."""
    chaos_seed: int = 0
    """Random seed for fault injection (--chaos)."""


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
        has_host: Whether the command line sets `fault_tolerance.host`, even to its default.
        is_open: Whether other hosts add an unknown number of groups, so that `group_size` is only a lower bound.
        ray: The Ray cluster on which the groups run, if any.
        notice: The service to poll for a preemption notice, if any.
        program: The user's script or module. None for a trainer class.
        script_options: The options that apply only to such a program.
        launched_at: The Unix time at which this launcher started, if it runs such a program on all groups of the job.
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
    has_host: bool = False
    is_open: bool = False
    ray: RaySettings | None = None
    notice: NoticeSource | None = None
    program: Program | None = None
    script_options: ScriptOptions = field(default_factory=ScriptOptions)
    launched_at: float | None = None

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

    def resume_command(self, run_dir: Path, store: str = "") -> str:
        """Return the command that resumes the run with the same groups, from `store` if that has the newest state.

        In a multi-host run the stored config doesn't record this host's share, so the command includes it.
        """
        if self.ray:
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


@dataclass(frozen=True)
class LaunchCommand:
    """The arguments of `outlast launch`, and the config file that they imply.

    Attributes:
        args: The flags, with short forms expanded and without `--config`.
        file: The config file that is named, or else the one that is stored in the run directory.
        resumes: Whether `file` is the stored one.
        names_run_dir: Whether a flag or a named file gives the run directory.
        data_parallel: The value of a script's `--data-parallel`, if it is given.
        has_mesh: Whether a group is known to compute each microbatch together, and so to count as one rank of DDP.
    """

    args: list[str]
    file: str | None
    resumes: bool
    names_run_dir: bool
    data_parallel: int | None = None
    has_mesh: bool = False


def read_command(args: Sequence[str]) -> LaunchCommand:
    """Find the config file of a launch, which is needed to choose its front end.

    Raises:
        ConfigError: A flag has no value.
    """
    file, args = take_config_file(with_long_names(args))
    run_dir = last_value(args, "run_dir") or last_value(args, "job.run_dir") or ""
    names_run_dir = bool(run_dir or value_in_file(file, "job", "run_dir"))
    if not names_run_dir and (run_dir := default_run_dir(file, args)):
        args = [f"--run-dir={run_dir}", *args]
    candidates = (Path(run_dir) / CONFIG, trained_config_file(Path(run_dir))) if file is None and run_dir else ()
    if last_value(args, "bucket"):  # a checkpoint may have come from another site, with that site's ranks and devices
        candidates = candidates[:1]
    stored = next((str(path) for path in candidates if path.exists()), None)
    return LaunchCommand(args, file or stored, stored is not None, names_run_dir)


def with_launch_options(cls: type[Settings]) -> type[Any]:
    """Return a dataclass that has the launcher's options besides the sections of a settings class."""
    return dataclasses.make_dataclass("LaunchConfig", [], bases=(cls, LaunchConfig), frozen=True)


def build_options(command: LaunchCommand, front_end: LauncherFrontEnd) -> LaunchOptions:
    """Parse and validate the arguments of `outlast launch`, and fill in the settings that the launcher controls.

    Raises:
        ConfigError: The options are invalid.
    """
    args = with_bucket_settings(command.file, command.args, resumes=command.resumes, front_end=front_end)
    size_given = _gives_group_size(command, args)
    parsed = _parse_options(command, args, front_end)
    ray = parse_settings(parsed.ray, parsed.ray_resources, _placement_flags(parsed, args))

    nodes = parsed.nodes_per_group
    if not 1 <= nodes <= MAX_RANKS:
        raise ConfigError(f"--nodes-per-group {nodes}: expected 1 to {MAX_RANKS}")
    ranks = _choose_ranks(parsed, args, command.resumes)
    groups = _choose_groups(parsed, command, ranks, size_given)
    group_size, is_open = _choose_group_size(parsed, command, groups, ranks, size_given)
    config = _build_config(parsed, front_end.settings_class, group_size, ranks)
    front_end.check(config, ranks)

    schedule = chaos.parse(parsed.chaos, parsed.chaos_seed)
    run_dir = parsed.run_dir or parsed.job.run_dir
    if nodes > 1:
        _check_spanning_groups(parsed, run_dir, ranks)
        _check_other_hosts(Path(run_dir), Layout(nodes, ranks, groups))
    url = "" if _counts_all_groups(parsed) else _check_multi_host(parsed, run_dir, groups)
    page = "" if parsed.page == "off" else parsed.page
    parse_address(page or DEFAULT_ADDRESS)
    placement = _choose_placement(parsed, url, command.names_run_dir)
    alerts = resolve_destinations(parsed.alerts)
    if isinstance(placement, SharedDirectory) and nodes == 1 and config.checkpoint.store:
        logger.info(
            f"outlast launch: notice: hosts find each other in {run_dir}, so each trains alone unless they "
            "share that directory; to use checkpoint.store for that, give no run directory"
        )
    return LaunchOptions(
        front_end,
        config,
        groups,
        ranks,
        run_dir,
        command.file,
        schedule,
        placement=placement,
        page=page,
        alerts=alerts,
        nodes=nodes,
        has_host=last_value(args, "fault_tolerance.host") is not None,
        is_open=is_open,
        ray=ray,
        notice=NoticeSource(parsed.preemption_notice) if parsed.preemption_notice else None,
    )


def _gives_group_size(command: LaunchCommand, args: Sequence[str]) -> bool:
    """Return whether the user has set `fault_tolerance.group_size`. The value in a stored config doesn't count."""
    size_in_file = None if command.resumes else value_in_file(command.file, "fault_tolerance", "group_size")
    return size_in_file is not None or last_value(args, "fault_tolerance.group_size") is not None


def _parse_options(command: LaunchCommand, args: Sequence[str], front_end: LauncherFrontEnd) -> _Parsed:
    """Parse the config file and the flags. A multi-host launch that resumes drops the stored addresses."""
    parsed: _Parsed = front_end.parse(command.file, args, with_launch_options(front_end.settings_class))
    if parsed.run_dir and parsed.job.run_dir and Path(parsed.run_dir).absolute() != Path(parsed.job.run_dir).absolute():
        raise ConfigError(
            f"--run-dir {parsed.run_dir} contradicts job.run_dir = {parsed.job.run_dir}: give one of them"
        )
    if command.resumes and (parsed.with_others or parsed.lighthouse or parsed.ray or parsed.nodes_per_group > 1):
        return dataclasses.replace(parsed, fault_tolerance=_without_stored_addresses(parsed.fault_tolerance, args))
    return parsed


def _counts_all_groups(parsed: _Parsed) -> bool:
    """Return whether `--groups` counts the groups of the entire run, and not only those on this host."""
    return parsed.nodes_per_group > 1 or not (parsed.with_others or parsed.lighthouse)


def _choose_ranks(parsed: _Parsed, args: Sequence[str], resumes: bool) -> int:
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
    degree_given = last_value(args, "parallelism.data_parallel_shard_degree") is not None
    if degree not in (-1, ranks) and not (resumes and not degree_given):
        raise ConfigError(
            f"--ranks-per-group {ranks} contradicts parallelism.data_parallel_shard_degree = {degree}: remove that "
            "setting, the launcher sets it"
        )
    return ranks


def _choose_groups(parsed: _Parsed, command: LaunchCommand, ranks: int, size_given: bool) -> int:
    """Return the number of groups to start, and reject a `fault_tolerance.group_size` that contradicts it."""
    size = parsed.fault_tolerance.group_size
    counts_all_groups = _counts_all_groups(parsed)
    is_site = bool(parsed.lighthouse and parsed.fault_tolerance.bucket)
    if parsed.groups is not None:
        groups = parsed.groups
    elif is_site or (command.data_parallel and not counts_all_groups):
        groups = 1
    elif command.data_parallel and not size_given:
        groups = _needed_groups(command.data_parallel, 1 if command.has_mesh else ranks)
    elif size_given or command.resumes:
        groups = size
    else:
        groups = DEFAULT_GROUPS
    if not 1 <= groups <= MAX_GROUPS:
        raise ConfigError(f"--groups {groups}: expected 1 to {MAX_GROUPS}")
    if size_given and counts_all_groups and groups != size:
        raise ConfigError(
            f"--groups {groups} contradicts fault_tolerance.group_size = {size}: remove that setting, "
            "the launcher sets it"
        )
    return groups


def _choose_group_size(
    parsed: _Parsed, command: LaunchCommand, groups: int, ranks: int, size_given: bool
) -> tuple[int, bool]:
    """Return the run's `fault_tolerance.group_size`, and whether it is only a lower bound."""
    if _counts_all_groups(parsed):
        return groups, False
    # In semi-synchronous mode, group_size determines the batch size of inner steps, so a resumed run keeps it.
    is_semi_sync = bool(parsed.fault_tolerance.semi_sync_method)
    if size_given or (command.resumes and is_semi_sync):
        return parsed.fault_tolerance.group_size, False
    # The number of groups on other hosts is unknown.
    if is_semi_sync and command.data_parallel:
        return _needed_groups(command.data_parallel, 1 if command.has_mesh else ranks), True
    return parsed.fault_tolerance.min_replica_size, True


def _build_config(parsed: _Parsed, settings_class: type[Settings], group_size: int, ranks: int) -> Settings:
    """Return the run's settings, with the values that the launcher controls and without secrets."""
    sections = {f.name: getattr(parsed, f.name) for f in dataclasses.fields(settings_class)}
    sections["fault_tolerance"] = dataclasses.replace(parsed.fault_tolerance, enable=True, group_size=group_size)
    sections["parallelism"] = dataclasses.replace(parsed.parallelism, data_parallel_shard_degree=ranks)
    sections["alerts"] = parsed.alerts.without_secrets()
    return settings_class(**sections)


def _choose_placement(parsed: _Parsed, lighthouse: str, names_run_dir: bool) -> Placement:
    """Return the placement that validated options describe. `lighthouse` is the URL of `--lighthouse`, or empty."""
    if parsed.ray:
        return RayCluster(shares_run_dir=names_run_dir or not parsed.checkpoint.store)
    if lighthouse:
        return StandaloneLighthouse(lighthouse)
    if parsed.with_others or parsed.nodes_per_group > 1:
        return SharedDirectory() if names_run_dir else SharedStore()
    return Local()


def _needed_groups(data_parallel: int, ranks: int) -> int:
    """Return the number of groups with `ranks` ranks that together have those of `--data-parallel`."""
    if data_parallel % ranks:
        raise ConfigError(
            f"--data-parallel {data_parallel} with {ranks} ranks per group: expected a multiple of {ranks}, because it "
            "counts the ranks of all groups; with a mesh, where it counts groups, give --groups too"
        )
    return data_parallel // ranks


def _placement_flags(parsed: _Parsed, args: Sequence[str]) -> dict[str, object]:
    """Return the values of the options that say where groups run and how they find each other, by name."""
    return {
        "--nodes-per-group": parsed.nodes_per_group > 1,
        "--with-others": parsed.with_others,
        "--lighthouse": parsed.lighthouse,
        "fault_tolerance.lighthouse": parsed.fault_tolerance.lighthouse,
        "fault_tolerance.host": last_value(args, "fault_tolerance.host"),
    }


def _without_stored_addresses(settings: FaultToleranceSettings, args: Sequence[str]) -> FaultToleranceSettings:
    """Drop the addresses that a stored config has from the host that wrote it, and keep those on the command line."""
    is_own_host = last_value(args, "fault_tolerance.host") is not None or is_local_host(settings.host)
    lighthouse = last_value(args, "fault_tolerance.lighthouse") or ""
    return dataclasses.replace(
        settings, host=settings.host if is_own_host else FaultToleranceSettings.host, lighthouse=lighthouse
    )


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
    try:
        hosts = RosterFile(DirectoryFiles(run_dir)).read().hosts
    except OSError:
        return  # creating the run directory reports it
    if other := next((host for host in hosts if host.layout != layout and answers(host)), None):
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
    device, nccl_across_groups = options.config.training.device, options.config.fault_tolerance.process_group == "nccl"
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
