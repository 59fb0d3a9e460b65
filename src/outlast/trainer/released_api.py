"""Public methods and attributes of `Trainer` that are kept for existing subclasses, outside the main training loop.

Subclasses may call or override any of them. Each one forwards to the engine or the evaluator, and `TrainerEngine`
routes the engine's own calls back through them, so that an override takes effect everywhere.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from typing import Any, Generic, TypeVar

from torch import Tensor, nn

from outlast.core.checkpoint.manager import CheckpointManager, StateSnapshot
from outlast.core.engine.engine import Engine
from outlast.core.engine.local_coordinator import LocalCoordinator
from outlast.core.engine.tasks import Task, TaskKind
from outlast.core.events import EventLog
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.microbatch_check import combine_hashes
from outlast.core.parallel import Ranks
from outlast.core.run_dir.checkpoint_files import CONFIG
from outlast.programs.engine_setup import describe_launcher, make_coordinator
from outlast.trainer.config import Config
from outlast.trainer.config.stored import refresh_config
from outlast.trainer.step import trial_passes
from outlast.trainer.step.backward_pass import BackwardPass
from outlast.trainer.step.buffer_sync import BufferSync
from outlast.trainer.step.code_check import CodeCheck
from outlast.trainer.step.trainer_type import AnyTrainer
from outlast.trainer.step.workload import TrainerState

T = TypeVar("T")


class RecheckUnit(int):
    """An `int` subclass that marks a microbatch index passed to `Trainer.run_unit` as a recheck.

    A recheck recomputes another group's microbatch to detect silent data corruption.
    """


def unit_of(task: Task) -> int:
    """Encode a task as the argument of `Trainer.run_unit`: its index, `~index` for padding, or a `RecheckUnit`."""
    if task.kind is TaskKind.RECHECK:
        return RecheckUnit(task.index)
    return ~task.index if task.is_padding else task.index


def task_of(unit: int, is_validation: bool = False) -> Task:
    """Convert the integer that `Trainer.run_unit` receives back into a `Task`: a microbatch index and its purpose."""
    if is_validation or isinstance(unit, RecheckUnit):
        return Task(int(unit), TaskKind.VALIDATE if is_validation else TaskKind.RECHECK)
    return Task(unit) if unit >= 0 else Task(~unit, TaskKind.PADDING)


class TrainerEngine(Engine):
    """An `Engine` that routes its operations through the matching `Trainer` methods, so that overrides take effect."""

    state: TrainerState  # pyright: ignore[reportIncompatibleVariableOverride]
    code_check: CodeCheck
    buffers: BufferSync
    identifies_corpus = False
    """Whether the default `data_facts` has been called."""

    def __init__(self, trainer: AnyTrainer, config: Config, events: EventLog, ranks: Ranks) -> None:
        self._trainer = trainer
        self.backward = BackwardPass(trainer)
        super().__init__(config, events, ranks, make_coordinator, describe_launcher())

    def running(self) -> AbstractContextManager[Any]:
        """Return the context manager that encloses a run, from before the resume until after the last checkpoint."""
        return self.coordinator

    def before_initialization(self, model: nn.Module) -> None:
        """Tell a model that can start blank not to draw or load its weights, if a peer's will replace them."""
        start_blank = getattr(model, "start_blank", None)
        if start_blank and self.coordinator.will_heal() and self.code_check.may_skip_initialization():
            start_blank()

    def before_update(self) -> None:
        """Note that the model leaves its initial weights, and apply the buffer writes of the step's microbatches."""
        self.code_check.is_due = False
        self.buffers.apply()

    @property
    def update_number(self) -> int:
        """The number of the step whose update is being applied, which may be an inner step."""
        return self.plan.number if self.plan and self.plan.is_inner else self.step + 1

    def commit_metrics(self, fields: Mapping[str, Any]) -> dict[str, float]:
        """Return the metrics in the additional fields of a `commit` event: the number of groups, if there are peers."""
        return {"groups": float(len(fields["by"]))} if "by" in fields else {}

    def log(self, text: str) -> None:
        self._trainer.say(text)

    def has_next_step(self) -> bool:
        return self._trainer.more()

    def microbatch_order(self) -> Sequence[int]:
        return self._trainer.begin_step()

    def reduce_gradients(self, peers: Exchange | None = None, seal: int = 0) -> Totals:
        return self._trainer.settle(peers, seal) if peers or seal else self._trainer.settle()

    def clear_gradients(self) -> None:
        self._trainer.unsettle()

    def discard(self) -> None:
        self._trainer.forget()

    def commit_round(self, step: int, metrics: dict[str, float], totals: Totals, seconds: float) -> None:
        self._trainer.come_to(step, metrics, totals, seconds)

    def is_leader(self) -> bool:
        return self._trainer.writes()

    def is_done(self) -> bool:
        return self._trainer.is_done()

    def replicated_tensors(self) -> dict[str, Tensor]:
        return self._trainer.shared_state()

    def checkpoint_state(self) -> StateSnapshot:
        return self._trainer.generation()

    def metadata(self) -> dict[str, Any]:
        return self._trainer.save_facts()

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        self._trainer.take_facts(metadata)

    def fingerprint(self) -> dict[str, Any]:
        return self._trainer.trajectory()

    def digest(self) -> str:
        return self._trainer.digest()


class _EngineAttribute(Generic[T]):
    """A descriptor that forwards a `Trainer` attribute to a dotted path in the engine, once the engine exists."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, trainer: Any, owner: type | None = None) -> T:
        if trainer is None:
            return self  # pyright: ignore[reportReturnType]
        if "_outlast_engine" not in vars(trainer) and self._name in vars(trainer):
            return vars(trainer)[self._name]
        return attrgetter(self._path)(trainer._outlast_engine)

    def __set__(self, trainer: Any, value: T) -> None:
        if "_outlast_engine" not in vars(trainer):  # a subclass sets it before it calls super().__init__
            vars(trainer)[self._name] = value
            return
        *parents, name = self._path.split(".")
        setattr(attrgetter(*parents)(trainer._outlast_engine) if parents else trainer._outlast_engine, name, value)


class _OldNames:
    """A proxy that lets existing `Trainer` subclasses access an object's renamed members by their old names."""

    def __init__(self, target: object, names: Mapping[str, str]) -> None:
        vars(self).update(_target=target, _names=names)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, self._names.get(name, name))

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._target, self._names.get(name, name), value)

    def __enter__(self) -> "_OldNames":
        self._target.__enter__()
        return self

    def __exit__(self, *error: object) -> None:
        self._target.__exit__(*error)

    def __iter__(self) -> Iterator[Any]:
        """Iterate over the wrapped object, converting tasks to integers and wrapping step plans in this proxy."""
        return (unit_of(item) if isinstance(item, Task) else _OldNames(item, _PLAN_NAMES) for item in self._target)


_COORDINATOR_NAMES = {
    "writes": "is_leader",
    "present": "num_groups",
    "lanes": "num_exchanging_ranks",
    "place": "position",
    "add": "all_reduce",
    "beside": "submit",
    "end_here": "end_run",
    "is_under_way": "will_heal",
    "others_train": "has_live_peers",
}
_STRATEGY_NAMES = {"made": "num_computed", "facts": "metadata"}
_PLAN_NAMES = {"own": "is_inner", "missed": "is_replay", "facts": "commit_fields"}


class ReleasedTrainerApi:
    """Base class of `Trainer` that keeps its public members available, mostly by forwarding them to the engine."""

    _outlast_engine: TrainerEngine

    keeps_last = False
    config = _EngineAttribute[Config]("config")
    events = _EngineAttribute[EventLog]("events")
    keeper = _EngineAttribute[CheckpointManager]("checkpoints")
    step = _EngineAttribute[int]("step")
    before = _EngineAttribute[int]("previous_step")
    skipped_in_a_row = _EngineAttribute[int]("consecutive_skips")
    changes = _EngineAttribute[list[list[Any]]]("changes")
    digests = _EngineAttribute[dict[int, str]]("digests")
    stopping = _EngineAttribute[bool]("stop.requested")
    stop_by = _EngineAttribute[float]("stop.deadline")

    @property
    def company(self) -> Any:
        """The coordinator, which assigns microbatches to this replica group and connects it to its peers."""
        return _OldNames(self._outlast_engine.coordinator, _COORDINATOR_NAMES)

    @property
    def rounds(self) -> Any:
        """The `SemiSync` strategy that runs DiLoCo or LocalSGD rounds, or None in synchronous training."""
        sync = self._outlast_engine.sync
        return None if sync.is_synchronous else _OldNames(sync, _STRATEGY_NAMES)

    @property
    def current(self) -> Any:
        """The description of the step in progress, which lists this group's microbatches, or None between steps."""
        plan = self._outlast_engine.plan
        return plan and _OldNames(plan, _PLAN_NAMES)

    @current.setter
    def current(self, plan: Any) -> None:
        self._outlast_engine.plan = plan._target if isinstance(plan, _OldNames) else plan

    # Progress --------------------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """The number of steps in the run."""
        return self._outlast_engine.total_steps

    @property
    def last_samples(self) -> int:
        """The number of samples that the last committed step or round trained on."""
        return self._outlast_engine.sync.last_commit_samples

    @property
    def has_to_end(self) -> bool:
        """Whether a stop was requested and its deadline is so close that the current step must be abandoned."""
        return self._outlast_engine.stop.must_abandon_step()

    def reached(self, every: int) -> bool:
        """Return whether the last completed step or round took the step counter to or past a multiple of `every`."""
        return self._outlast_engine.reached_multiple(every)

    def is_done(self) -> bool:
        """Return whether this or another group has marked the run as finished."""
        return Engine.is_done(self._outlast_engine)

    def writes(self) -> bool:
        """Return whether this group is the leader, which writes checkpoints and metrics."""
        return Engine.is_leader(self._outlast_engine)

    def speaks(self) -> bool:
        """Return whether this process reports for the run, which only rank 0 of the leader group does."""
        return self.writes() and self._outlast_engine.ranks.rank == 0

    def timed(self: AnyTrainer, what: str) -> AbstractContextManager[None]:
        """Time the enclosed block and report its fraction of wall time."""
        return self.metrics.timed(what)

    def restart_clock(self: AnyTrainer) -> None:
        """Exclude the time so far from throughput metrics."""
        self.metrics.restart_clock()

    # Microbatches ----------------------------------------------------------------------------------

    def units_due(self) -> int:
        """Return how many microbatches the next step has, including those for validation."""
        return self._outlast_engine.schedule.num_microbatches_after(self._outlast_engine.step)

    def samples_of(self, step: int, unit: int) -> tuple[range, range]:
        """Return the global indices of a microbatch's samples, and of this rank's share of them."""
        return self._outlast_engine.sync.samples(step, unit)

    def read_ahead(self: AnyTrainer, units: Sequence[int]) -> None:
        """Prefetch the data of the given microbatches, and of the likely first microbatch of the following step."""
        engine = self._outlast_engine
        indices = [index for index in units if not self.is_validation(index)]
        if self.ahead and indices:
            following = [(engine.step + 2, indices[0])] if engine.sync.is_synchronous else []
            wanted = [*((engine.step + 1, index) for index in indices), *following]
            self.ahead.expect([self.samples_of(step, index)[1] for step, index in wanted])

    def unsettle(self) -> None:
        """Set each `p.grad` to None after a failed all-reduce. The accumulated microbatches are kept."""
        Engine.clear_gradients(self._outlast_engine)

    def forget(self) -> None:
        """Discard the accumulated gradients and any other progress since the last committed step."""
        Engine.discard(self._outlast_engine)

    def why_skip(self, totals: Totals, norm: float) -> str | None:
        """Return why a step's optimizer update must be skipped, such as a non-finite gradient, or None to apply it."""
        return self._outlast_engine.skip_reason(totals, norm)

    def catch_up(self: AnyTrainer, totals: Totals) -> None:
        """Apply an update that other groups have committed without this one."""
        self.move(totals, *self.judge(totals, self._outlast_engine.step + 1))
        self._outlast_engine.advance()

    def come_to(self, step: int, values: dict[str, float], totals: Totals, seconds: float) -> None:
        """Set the step counter after a round of semi-synchronous training (DiLoCo, LocalSGD), and log its metrics."""
        Engine.commit_round(self._outlast_engine, step, values, totals, seconds)

    # Validation ------------------------------------------------------------------------------------

    @property
    def validation_units(self: AnyTrainer) -> int:
        """The number of microbatches in the validation set."""
        return self.evaluator.num_microbatches

    def validates(self, step: int) -> bool:
        """Return whether the weights after `step` are due for validation, which runs as part of the next step."""
        return self._outlast_engine.schedule.validates(step)

    def is_validation(self, unit: int) -> bool:
        """Return whether an index is that of a validation microbatch."""
        return self._outlast_engine.schedule.is_validation(unit)

    def validation_hash(self: AnyTrainer) -> str:
        """Describe the validation data and schedule, on which all groups must agree."""
        return self.evaluator.fingerprint()

    def run_validation_unit(self: AnyTrainer, unit: int) -> None:
        """Run the forward pass of a validation microbatch, and accumulate its loss."""
        self.sums.add_validation(unit, *self.evaluator.microbatch_loss(unit - self.units))

    # Trial passes ----------------------------------------------------------------------------------

    @property
    def repeats(self) -> bool:
        """Whether all groups compute bitwise identical gradients for a microbatch."""
        engine = self._outlast_engine
        return engine.sync.is_synchronous and (engine.ranks.device.type == "cpu" or self.config.training.deterministic)

    def rehearse(self, step: int) -> None:
        """Compute and discard a training and a validation microbatch, which triggers any compilation."""
        trial_passes.warm_up(self, self._outlast_engine, step)

    def probe(self) -> str:
        """Return a test gradient's hash, which groups compare to detect differing kernels, or "" if not needed."""
        return trial_passes.probe(self, self._outlast_engine)

    def compare(self, unit: int) -> None:
        """Recompute another group's microbatch and record its gradient hash, to detect silent data corruption."""
        trial_passes.recheck(self, self._outlast_engine, int(unit))

    def hash_of_gradients(self: AnyTrainer) -> int:
        """Return a 40-bit hash of the current gradients, which is the same on all ranks."""
        return combine_hashes(self.ranks.all(self._outlast_engine.backward.gradient_hash()))

    # State -----------------------------------------------------------------------------------------

    def room(self: AnyTrainer) -> dict[str, Tensor]:
        """Return the tensors into which a checkpoint or a peer's state is loaded."""
        return self.state()

    def shared_state(self) -> dict[str, Tensor]:
        """Return the tensors that are bitwise identical on all groups after a commit."""
        return Engine.replicated_tensors(self._outlast_engine)

    def generation(self) -> StateSnapshot:
        """Return the tensors and metadata of a checkpoint."""
        return Engine.checkpoint_state(self._outlast_engine)

    def save_facts(self) -> dict[str, Any]:
        """Return the non-tensor training state as JSON. It is saved in checkpoints and sent to recovering peers."""
        return Engine.metadata(self._outlast_engine)

    def take_facts(self, facts: Mapping[str, Any]) -> None:
        """Restore the non-tensor training state from a checkpoint or a peer; the inverse of `save_facts`."""
        Engine.load_metadata(self._outlast_engine, facts)

    def resume(self) -> None:
        """Load the newest complete checkpoint, if there is one."""
        self._outlast_engine.resume()

    def trajectory(self) -> dict[str, Any]:
        """Return the run's fingerprint: the settings, data hashes and versions that determine the weights."""
        return Engine.fingerprint(self._outlast_engine)

    def digest(self) -> str:
        """Return the SHA-256 digest of the group's weights and optimizer state."""
        return Engine.digest(self._outlast_engine)

    def write_config(self) -> None:
        """Write the config into the run directory, for the commands that read the run later."""
        engine = self._outlast_engine
        is_accepted = isinstance(engine.coordinator, LocalCoordinator)  # peers may still reject a group's config
        if engine.ranks.rank == 0 and (is_accepted or not (engine.run_dir / CONFIG).exists()):
            refresh_config(self.config)
