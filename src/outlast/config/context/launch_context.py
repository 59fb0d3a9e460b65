"""What a launcher has set up in this process, and how far the process's run has come. Imports no torch.

No object can be passed through a user's script. So a rank keeps its `RankPlan` in the global `launch_context`, where
`outlast.run` finds it. An integration reads it when training begins, and passes a `TrainingContext` to its session.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Protocol

import outlast
from outlast.config.context.rank_plan import RankPlan
from outlast.config.context.training_context import TrainingContext
from outlast.config.settings import Settings, leaf_values
from outlast.config.sources.precedence import Candidate, Decision, Origin, decide
from outlast.config.sources.run_arguments import argument_candidates
from outlast.config.store_urls import training_location
from outlast.errors import ConfigError
from outlast.utils.batch_multiplier import data_parallel


def training_suffix(number: int) -> str:
    """Return what a training adds to a process's incarnation id, by which the lighthouse keeps trainings apart."""
    return f"-{number}" if number > 1 else ""


class ScriptEnd(Protocol):
    """Decides which groups run the part of a launched program that follows a training."""

    def choose(self, context: Any, is_leader: bool) -> bool:
        """Return whether this group leads the rest of the program, given whether it led the finished run."""
        ...

    def begin_next(self) -> None:
        """Note that the program calls `outlast.run` again."""
        ...


@dataclass
class LaunchContext:
    """The context in which this process trains. The defaults describe a process that plain `python` has started.

    The code around a user's program sets the fields: the launcher's ranks, `outlast replay` and `outlast rehearse`.
    Nothing can be passed through that program, so `outlast.run` and the integrations read them from `launch_context`.
    """

    plan: RankPlan = field(default_factory=RankPlan)
    """What this process was told to run."""
    holds_run_lock: bool = False
    """Whether the launcher or a replay holds the lock on the run directory for this process."""
    is_unmodified: bool = False
    """Whether outlast has called `survive` for the script, which therefore has no call to add an argument to."""
    shares: tuple[int, int] | None = None
    """In a replay: the terms and the shares per term of the run's float accumulation, if their order is fixed."""
    recorded_seed: int | None = None
    """In a replay: the seed with which the run has trained."""
    rank_entry: str = ""
    """In a launcher's own process: the `module:function` that its ranks run instead of the usual entry point."""
    make_coordinator: Callable[[Any], Any] | None = None
    """Given an engine of any front end, returns the coordinator that replaces the one that the settings select."""
    before_run: Callable[[], None] | None = None
    """Called first by `outlast.run`, so that a rank can reject a run in its child process."""
    on_early_failure: Callable[[Exception | None], None] = lambda error: None
    """Called when a launched program has ended before any training, with its error if it has raised one. It may not
    return."""
    start_again: Callable[[], None] = lambda: None
    """Has the launcher start the script again, which isn't counted as a failure. It doesn't return."""
    on_several_devices: Callable[[int, bool], None] = lambda count, takes_all_gpus: None
    """Called with the number of devices of a trainer that has several, and with whether it has just taken all visible
    GPUs. It may not return."""
    is_spawning_parent: bool = False
    """Whether the script runs as the parent of several ranks, which take part only in its calls of `spawn`."""
    on_undividable: Callable[[], None] = lambda: None
    """Called before a trainer is rejected because groups couldn't share its steps. It may not return."""
    place_training: Callable[..., None] = lambda own_dir, is_custom_loop: None
    """Called with the directory that the program has chosen for a training, before its location is read from `plan`."""
    link_output_dir: Callable[[Path, Path], None] = lambda mine, first: None
    """Makes a directory that this process has named lead to the one that an earlier process has used instead."""
    link_output_file: Callable[[str, Path], None] = lambda name, first: None
    """Makes a file's name in this process lead to the file of an earlier process, which is in the same directory."""
    created_files: Callable[[], set[str]] = set
    """Returns the absolute paths of the files that the run has created, unless peers may be using them."""
    take_warnings: Callable[[], list[str]] = list
    """Returns the warnings about the command line that had to wait until the program has parsed its arguments."""
    script_end: ScriptEnd | None = None
    """Chooses the group that continues a launched program after a training."""
    has_begun: bool = False
    """Whether this process has called `outlast.run`."""
    is_diverted: Callable[[str], bool] = lambda path: False
    """Returns whether this thread's save to a path goes to a temporary copy, because its code runs again."""
    locate_save: Callable[[str], str] = lambda path: path
    """Returns the path at which a save will change a file. In a rehearsal, that is a copy of the user's."""
    is_probing: bool = False
    """Whether the script is in a loop that is known to make only trial steps."""
    is_muted: bool = False
    """Whether the program is running code that an earlier process has run, so that its output is dropped."""
    why_unmanaged: str = ""
    """Why the optimizer steps that the program has made so far have no checkpoints, as the predicate of a sentence."""
    has_finished: bool = False
    """Whether the last call has finished the program's training, as far as is known."""
    pending_end: ExitStack = field(default_factory=ExitStack)
    """The program runs inside it. It finishes a training that an exception has ended, unless the program then fails."""
    run_exit_code: int = 0
    """The exit code of the last run that has ended, even if the program has caught its exception."""
    run_error: str = ""
    """That exception as one line, if the run has failed."""
    training: int = 1
    """The number of a launched program's current training, or between two, of the next."""
    is_between_trainings: bool = False
    """Whether a launched program has finished a training, and may begin another."""
    finished_dirs: set[Path] = field(default_factory=set)
    """The resolved directories of the runs that this process has finished, or has found finished."""

    def adopt(self, plan: RankPlan) -> None:
        """Make this process follow a plan."""
        self.plan = plan
        self.holds_run_lock = self.holds_run_lock or plan.placement is not None
        if plan.program:
            plan.options.export()

    def count_mesh_as_one_rank(self) -> None:
        """Undo the default of `--data-parallel`, because the group's ranks compute each microbatch together.

        Raises:
            ConfigError: The script has already asked for that default.
        """
        options = self.plan.options
        if (options.data_parallel or 1) == 1 or not self.has_default_batch:
            return
        if "get_data_parallel_size" in outlast._used:
            raise ConfigError(
                f"outlast.get_data_parallel_size() has returned {options.data_parallel}, but with a mesh it counts "
                "groups and not ranks: pass --data-parallel 1 --groups 1 to a new run"
            )
        self.adopt(replace(self.plan, options=replace(options, data_parallel=1)))

    def decide_training(self, arguments: Mapping[str, Any]) -> Decision:
        """Decide the settings of the current training, from the plan and the arguments of `outlast.run`."""
        values = dict(leaf_values(self.config))
        origins = dict(self.plan.origins)
        if self.run_dir:
            values["job.run_dir"] = str(self.run_dir)
            origins["job.run_dir"] = Origin.LAUNCHER
        if self.training > 1:  # the flag names a step of the first
            values["checkpoint.load_step"] = -1
            origins["checkpoint.load_step"] = Origin.DEFAULT
        planned = [Candidate(key, value, origins.get(key, Origin.DEFAULT)) for key, value in values.items()]
        return decide([*(each for each in planned if each.value is not None), *argument_candidates(arguments)])

    def store_for(self, arguments: Mapping[str, Any]) -> str:
        """Return the store of the current training, or "", given the arguments of `outlast.run`."""
        return training_location(self.decide_training(arguments).get("checkpoint.store"), self.training)

    def training_context(self, arguments: Mapping[str, Any]) -> TrainingContext:
        """Return what applies to the current or next training, given the arguments of `survive`."""
        return TrainingContext(
            plan=self.plan,
            number=self.training,
            run_dir=self.run_dir,
            store=self.store_for(arguments),
            ddp_ranks=self.ddp_ranks,
            is_launched=self.is_launched,
            is_semi_sync=self.is_semi_sync,
            is_unmodified=self.is_unmodified,
            is_replay=self.make_coordinator is not None,
            has_finished_runs=bool(self.finished_dirs),
        )

    @property
    def config(self) -> Settings:
        """The settings that the launcher was given."""
        return self.plan.config

    @property
    def incarnation(self) -> str:
        """The id that the launcher has given this process, or ""."""
        return self.plan.incarnation

    @property
    def is_launched(self) -> bool:
        """Whether a launcher has started this process's program as a rank of a replica group."""
        return bool(self.incarnation)

    @property
    def decides_exit_code(self) -> bool:
        """Whether outlast has started the program, and so must check that its run is finished before exiting with 0."""
        return self.is_launched or self.plan.program is not None

    @property
    def run_dir(self) -> Path | None:
        """The run directory of the current or next training, if the launcher has named one."""
        return Path(training_location(self.config.job.run_dir, self.training)) if self.config.job.run_dir else None

    @property
    def group(self) -> int:
        """The id of this process's replica group."""
        return self.config.fault_tolerance.replica_id

    @property
    def num_groups(self) -> int:
        """The number of replica groups that were launched."""
        return self.config.fault_tolerance.group_size if self.is_launched else 1

    @property
    def is_only_group(self) -> bool:
        """Whether this process's group has no peers, and expects none from other hosts."""
        return self.num_groups == 1 and not self.plan.has_unknown_groups

    @property
    def has_default_batch(self) -> bool:
        """Whether the user has left the choice of `--data-parallel` to the launcher."""
        return not self.plan.options.data_parallel or self.plan.origins.get("data_parallel") is Origin.DEFAULT

    @property
    def ddp_ranks(self) -> int | None:
        """The number of DDP ranks whose result a framework's trainer must compute, if `--data-parallel` promises it."""
        return None if self.is_semi_sync else data_parallel()

    @property
    def is_semi_sync(self) -> bool:
        """Whether training is semi-synchronous, so that step numbers measure progress and don't select batches."""
        return bool(self.config.fault_tolerance.semi_sync_method)


launch_context = LaunchContext()
"""The context of this process."""
