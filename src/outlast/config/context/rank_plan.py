"""Everything that a rank is told when it starts, as one value. Imports no torch."""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from outlast.config.context.loop_plan import LoopPlan
from outlast.config.context.placement import Local, Placement, SharedStore, placement_from_dict, placement_to_dict
from outlast.config.settings import Settings
from outlast.config.sources.precedence import Origin
from outlast.config.sources.script_options import ScriptOptions
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.user_program import Program


@dataclass(frozen=True)
class OutputLocation:
    """Where a host's program writes its files, and the store to which they are copied.

    Attributes:
        store: The store's URL or absolute path, or "" if the run has none.
        run_dir: The run directory on this host.
        cwd: The directory in which the program starts.
        is_private: Whether nothing else uses that directory, so that every new file in it is the program's.
        overflow: A file in the launcher's memory, which takes the records of these files while the disk is full.
        excluded: The absolute paths of `checkpoint.exclude`, also with their links resolved.
        is_shared: Whether all hosts with these directories keep one record of the files, because they run one group.
    """

    store: str
    run_dir: str
    cwd: str
    is_private: bool = False
    overflow: str = ""
    excluded: tuple[str, ...] = ()
    is_shared: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "excluded", tuple(self.excluded))  # JSON gives a list, which can't be hashed


@dataclass(frozen=True)
class NodeDisk:
    """A disk of a group that spans hosts, and the launcher that serves the script's files on it.

    Attributes:
        node: The index of the group's first host with that disk.
        launcher: The id of that host's launcher.
        address: Its address.
        port: Its port.
    """

    node: int
    launcher: str
    address: str
    port: int


@dataclass(frozen=True)
class RankPlan:
    """What a rank runs, and how. The defaults describe a process that plain `python` has started.

    Attributes:
        config: The settings, with the group's number and the run directory.
        incarnation: The id of this start of the group. Empty unless the process was started as a rank of a group.
        placement: Where the launch's groups run. None without `outlast launch`, as under torchrun.
        program: The user's script or module. None for a trainer class.
        options: The options that apply only to such a program.
        launched_at: The Unix time at which the launcher started, if it runs a program on all groups of the job.
        has_unknown_groups: Whether other hosts add groups, so that `fault_tolerance.group_size` is only a lower bound.
        outputs: Where the files that the rank writes go, if the launcher copies them to a store.
        origins: Where the settings and options come from, by key. The others have their defaults.
        loops: What is known of the program's own training loops. None if the rank doesn't look for any.
        may_request_start: Whether the launcher starts all of its groups again if the rank asks for that.
        may_choose_ranks: Whether it can then give the groups another number of ranks.
        has_found_run: Whether the launcher continues a run that the user hasn't named by a directory or a store.
        files: Like `outputs`, for any script that a launcher runs on its own host, even without a store.
        disks: If the run's only group spans hosts, their disks, beginning with that of rank 0.
    """

    config: Settings = field(default_factory=Settings)
    incarnation: str = ""
    placement: Placement | None = None
    program: Program | None = None
    options: ScriptOptions = field(default_factory=ScriptOptions)
    launched_at: float | None = None
    has_unknown_groups: bool = False
    outputs: OutputLocation | None = None
    origins: Mapping[str, Origin] = field(default_factory=dict)
    loops: LoopPlan | None = None
    may_request_start: bool = False
    may_choose_ranks: bool = False
    has_found_run: bool = False
    files: OutputLocation | None = None
    disks: tuple[NodeDisk, ...] = ()

    @property
    def is_in_pool(self) -> bool:
        """Whether hosts share only a store, in which one of them claims the end of the run."""
        return isinstance(self.placement, SharedStore) and bool(self.placement.holder)

    @property
    def has_single_launcher(self) -> bool:
        """Whether one launcher is in charge of all groups, which therefore have one run directory."""
        return self.placement == Local(has_own_lighthouse=True)

    @property
    def has_chosen_threads(self) -> bool:
        """Whether the user has chosen the number of CPU threads."""
        return self.origins.get("training.threads", Origin.DEFAULT).is_explicit

    @property
    def may_change_threads(self) -> bool:
        """Whether the number of CPU threads may follow the host, because no user and no other host depends on it."""
        return self.has_single_launcher and not self.has_chosen_threads

    @property
    def allows_several_trainings(self) -> bool:
        """Whether the program may begin another training after its first."""
        return self.has_single_launcher and self.config.checkpoint.enable

    @property
    def spawned_ranks(self) -> int:
        """The number of ranks that the script is known to start itself, or 0."""
        return self.loops.spawned_ranks if self.loops else 0

    def disk_led_by(self, rank_env: RankEnv) -> int | None:
        """Return the `NodeDisk.node` of the disk whose first rank this is, or None. That of rank 0 is 0."""
        if not (rank_env.rank and self.disks):
            return None if rank_env.rank else 0
        node, local_rank = divmod(rank_env.rank, rank_env.local_size)
        return node if not local_rank and any(disk.node == node for disk in self.disks) else None

    def is_during_launch(self, time_s: float) -> bool:
        """Return whether a Unix time is known to lie after the start of this job."""
        return self.launched_at is not None and time_s > self.launched_at

    def to_dict(self) -> dict[str, Any]:
        """Return the plan as JSON."""
        return asdict(self) | {
            "placement": self.placement and placement_to_dict(self.placement),
            "program": self.program and self.program.to_dict(),
        }

    @classmethod
    def from_dict(cls, values: dict[str, Any], parse_config: Callable[[dict[str, Any]], Settings]) -> "RankPlan":
        """Build a plan from the result of `to_dict`. A trainer class has settings of its own, and so its own parser."""
        parsed = {
            "config": parse_config(values["config"]),
            "placement": values["placement"] and placement_from_dict(values["placement"]),
            "program": values["program"] and Program.from_dict(values["program"]),
            "options": ScriptOptions.from_dict(values["options"]),
            "outputs": values["outputs"] and OutputLocation(**values["outputs"]),
            "files": values.get("files") and OutputLocation(**values["files"]),
            "disks": tuple(NodeDisk(**disk) for disk in values.get("disks", ())),
            "origins": {key: Origin(number) for key, number in values["origins"].items()},
            "loops": values.get("loops") and LoopPlan.from_dict(values["loops"]),
        }
        return cls(**values | parsed)
