"""`outlast.run`: fault tolerance for a custom training loop.

with outlast.run("runs/mine", model, optimizer, scheduler, steps=1000, microbatches=8, seed=1) as run:
    for step in run:
        for microbatch in step:
            x, y = get_batch(microbatch.number)
            microbatch.backward(F.cross_entropy(model(x).flatten(0, 1), y.flatten()), y.numel())
        optimizer.step()
        scheduler.step()
"""

import threading
import uuid
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from types import TracebackType
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from outlast.api.accelerate import without_accumulation
from outlast.api.data_check import DataCheck
from outlast.api.gradients import NOMINAL_TARGETS
from outlast.api.step import Evaluation, Step, Unit
from outlast.api.step_driver import END, EVALUATION, Check, StepDriver
from outlast.api.workload import CustomLoop
from outlast.config import Config, FaultTolerance, with_run_dir
from outlast.config.store_urls import check_store
from outlast.config.timeouts import Timeouts
from outlast.config.validation import check_load_step
from outlast.engine.step_plan import StepPlan
from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_STOPPED, ConfigError, HurriedError, UserError, exit_for_error
from outlast.events import EventLog, NullEventLog
from outlast.fingerprint.entries import FingerprintEntries
from outlast.log import logger
from outlast.optim.optimizer import norm_by_rows
from outlast.parallel import Ranks
from outlast.parallel.devices import use_script_device
from outlast.state.module_attributes import ModuleAttributes
from outlast.state.script_changes import ScriptChanges
from outlast.state.stateful_objects import StatefulObjects, UserValues
from outlast.state.unapplied_gradients import UnappliedGradients
from outlast.storage import checkpoint_files
from outlast.storage.run_lock import RunLock, lock_holder_for
from outlast.utils.batch_multiplier import batch_multiplier, batch_size_notices
from outlast.utils.cpu_cores import standalone_thread_count
from outlast.utils.memory import retain_freed_memory
from outlast.utils.rank_env import RankEnv, SchedulerTask
from outlast.utils.signals import install_graceful_stop

MAX_MICROBATCHES = 1_000_000
"""Maximum microbatches per step of a custom loop. The accumulator keeps counters for each."""
MAX_EVALUATION_MICROBATCHES = 10_000_000
"""Maximum microbatches of one evaluation, which keeps 24 bytes for each."""


class Ended(SystemExit):
    """Raised to skip the rest of the script when this group was asked to stop or its peers have finished the run."""


class Run:
    """A training run, as `outlast.run` returns it. Enter it as a context manager, and iterate over it for the steps.

    Attributes:
        group: This replica group's id.
        state: A dictionary of plain values that is checkpointed and healed with the rest: `run.state["best"] = loss`.
    """

    launched: ClassVar[tuple[Config, str] | None] = None
    """The config and incarnation id of a process that a launcher has started as one of several groups."""
    occupied: ClassVar[bool] = False
    """Whether `outlast launch` holds the lock on the run directory for this process."""
    begun: ClassVar[bool] = False
    """Whether this process has called `outlast.run`."""
    finished: ClassVar[bool] = False
    """Whether this process's call of `outlast.run` has finished training."""
    _threads: ClassVar[list[threading.Thread]] = []
    """The threads that are inside a run now."""

    def __init__(self, loop: CustomLoop, changes: ScriptChanges | None, check: Check, check_data: bool) -> None:
        self._loop, self._engine, self._ranks, self._changes = loop, loop.engine, loop.engine.ranks, changes
        self.group: int = loop.engine.events.common["group"]
        self.state: dict[str, Any] = next(o for o in reversed(loop.objects.others) if isinstance(o, UserValues))
        self._unapplied = next(o for o in loop.objects.others if isinstance(o, UnappliedGradients))
        self._driver = StepDriver(loop, self.state, self._unapplied, changes, check)
        self._data_check = DataCheck(loop, self._driver, self.state, is_pure=check is True) if check_data else None
        if changes:
            changes.log = loop.engine.log
        self._open_step: Step | None = None
        self._is_checking_data = False
        self._until_exit = ExitStack()
        self._resumed_values: dict[str, Any] = {}
        self._leads_after_end: bool | None = None
        """Once the run is finished, the leader is the group that marked it so."""

    @property
    def is_leader(self) -> bool:
        """Whether this is the one process that should log and upload: rank 0 of the leading group."""
        return self._ranks.rank == 0 and self.is_leader_group

    @property
    def is_leader_group(self) -> bool:
        """Whether this process belongs to the leading group. Use it around collectives, such as a sharded export."""
        if self._is_checking_data:
            return False
        return self._engine.is_leader() if self._leads_after_end is None else self._leads_after_end

    @property
    def step(self) -> int:
        """The number of committed steps."""
        return self._engine.step

    def report_batch_size(self, microbatch_samples: int | None) -> None:
        """Log the global batch size if the launcher has multiplied it, and warn if some groups have no work."""
        ft = self._engine.config.fault_tolerance
        if self.group == 0:
            workers = (ft.group_size if Run.launched else 1) * self._ranks.size
            for line in batch_size_notices(self._engine.config.training.global_batch_size, microbatch_samples, workers):
                self._engine.log(line)

    def norm(self, grads: Sequence[Tensor]) -> float:
        """Return the L2 norm of some gradients, bitwise identical for any number of ranks, sharded or not."""
        return norm_by_rows(grads, self._ranks)

    def without_waiting(self) -> AbstractContextManager[Any]:
        """Return a context manager for slow work that only this group does, such as an upload.

        The other groups keep training instead of waiting for it, and this one catches up afterwards.
        """
        return self._engine.coordinator.busy("running code that peers don't wait for", 0.0)

    leads, group_leads, aside = is_leader, is_leader_group, without_waiting  # the first released names

    def evaluation(self, units: int) -> Evaluation:
        """Return an evaluation of `units` microbatches, which the groups share. Call it after the microbatch loop.

        Example:
            ```python
            validation = run.evaluation(20)
            for microbatch in validation:
                x, y = held_out[microbatch.number]
                microbatch.count(F.cross_entropy(model(x), y), len(y))
            print(validation.loss)
            ```
        """
        if units > MAX_EVALUATION_MICROBATCHES:
            raise ConfigError(
                f"run.evaluation({units}): expected at most {MAX_EVALUATION_MICROBATCHES:,} microbatches; use "
                "larger ones"
            )
        is_shared = self._open_step is not None and self._open_step.settled and not self._is_checking_data
        return Evaluation(self._loop, units, partial(self._driver.seed, EVALUATION, self.step), is_shared)

    def end(self) -> None:
        """Stop early: end the run once the current step is committed.

        All groups must call it in the same step, so decide by values that they share, such as `step.loss`.
        In semi-synchronous training, a call in any one group ends the run with the current round.
        """
        if self._open_step is None:
            raise ConfigError("run.end() was called outside a step: expected a call inside the loop over the steps")
        if self._engine.sync.is_synchronous:
            self._loop.state.is_ending = True
        elif not self._is_checking_data:
            self._engine.sync.request_end()

    # The loop --------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Step]:
        engine, state, data_check = self._engine, self._loop.state, self._data_check
        self.state.update(self._resumed_values)  # what the script has set by now are the values of a new run
        state.begin()
        state.gradients.keep_flat_buffers()
        engine.clear_gradients()  # gradients from before the run would count again after each resume
        if data_check and data_check.is_due:
            self._is_checking_data = True
            for self._open_step in data_check.first_step():
                yield self._open_step
            self._open_step, self._is_checking_data = None, False
        for plan in engine:
            if data_check:
                data_check.before_step()
            self._open_step = step = Step(plan.number)
            step.is_extra = plan.is_extra
            yield from self._driver.body(step, self._microbatches(step, plan))
            self._open_step = None
            if plan.is_inner:
                state.capture_update()
            elif plan.totals:  # otherwise a peer's state is loaded now
                self._commit(plan)
        if engine.step < engine.total_steps:
            raise Ended(self._exit_code())
        self.seed_end()

    def seed_end(self) -> None:
        """Seed the global RNGs so that the rest of the script is the same when a finished run is called again."""
        self._driver.seed(self.step, END, *self._loop.state.end_salt)

    def _microbatches(self, step: Step, plan: StepPlan) -> Iterator[Unit]:
        """Yield this rank's microbatches of a step, then assign its gradient."""
        yield from self._driver.microbatches(plan)
        if not plan.totals and not plan.skipped:
            raise Ended(self._exit_code())
        step.skipped = plan.skipped or None
        if plan.is_idle:
            self._driver.begin_idle_update(step)
            return
        self._driver.begin_update(step, plan.totals)
        if plan.totals:
            self._driver.report(step, plan, plan.totals)
            if self._data_check:
                self._data_check.record(plan)

    def _commit(self, plan: StepPlan) -> None:
        """Commit a synchronous step, once the script has applied its update."""
        engine, state = self._engine, self._loop.state
        state.capture_update()
        engine.advance()
        state.hash_update(plan)
        if state.is_ending:
            engine.end_run()
        if not plan.is_replay:
            engine.coordinator.report_update(plan)
            self._loop.after_commit()

    def _exit_code(self) -> int:
        return EXIT_OK if self._ranks.first(self._engine.is_done()) else EXIT_STOPPED

    # Start and end ---------------------------------------------------------------------------------

    def __enter__(self) -> "Run":
        engine, objects, until_exit = self._engine, self._loop.objects, self._until_exit
        config = engine.config  # resuming a run that ended early shortens `training.steps`
        try:
            if not Run.occupied and self._ranks.rank == 0:
                copy = SchedulerTask.from_env() if Run.launched is None else None
                lock = RunLock(engine.run_dir, replace(lock_holder_for(config, copy), script=True))
                until_exit.callback(lock.close)
                lock.start_heartbeat()
            self._warn_if_concurrent()
            until_exit.callback(install_graceful_stop(engine.stop))
            until_exit.enter_context(without_accumulation([objects.model, *objects.others], engine.log))
            until_exit.callback(self._unapplied.watch())
            if self._changes:
                until_exit.enter_context(self._changes.structure.watch())
            engine.coordinator.__enter__()
            engine.resume()
            engine.checkpoints.check_disk_space(engine.tensors())
            self._resumed_values = dict(self.state)
            if self._ranks.first(engine.is_done()):
                self._leads_after_end = self.group == 0
        except UserError as e:
            engine.coordinator.__exit__(type(e), e, None)
            raise self._reject(e) from None
        engine.emit_start("a script", 1, self._loop.gradients.params, config.training.steps)
        return self

    def _warn_if_concurrent(self) -> None:
        current = threading.current_thread()
        Run._threads.append(current)
        self._until_exit.callback(Run._threads.remove, current)
        if any(thread is not current and thread.is_alive() for thread in [*Run._threads]):
            self._engine.log(
                "warning: another run is active in this process. Both seed the global RNG, so neither is reproducible; "
                "run concurrent trials in separate processes"
            )

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Write the final checkpoint. Exceptions propagate; a `UserError` becomes one line and an exit code."""
        engine = self._engine
        if kind is None and self._open_step:
            error = UserError(
                f"the loop over the steps was left in step {self._open_step} of {engine.total_steps}, so the steps "
                "since the last checkpoint are lost: to stop early, call run.end() instead of break or return"
            )
        try:
            if error is None or isinstance(error, Ended):
                self._finish()
        except (UserError, KeyboardInterrupt) as e:
            error = e
        if isinstance(error, KeyboardInterrupt) and engine.stop.requested:
            error = HurriedError(engine.step, checkpoint_files.newest_unverified_step(engine.run_dir))
        engine.coordinator.__exit__(type(error) if error and not isinstance(error, Ended) else None, error, trace)
        if isinstance(error, UserError):
            raise self._reject(error) from None
        code, reason = EXIT_OK, "finished"
        if isinstance(error, Ended):
            code = int(str(error.code))
            reason = "stopped as asked" if code else reason
            if code and not Run.occupied:
                is_saved = (
                    checkpoint_files.newest_unverified_step(engine.run_dir) >= engine.step
                )  # otherwise a peer has the state
                engine.log(
                    f"stopped after step {engine.step} of {engine.total_steps}{', with a checkpoint' * is_saved}: "
                    "run the same command to resume"
                )
        elif error:
            code, reason = EXIT_FAILED, f"{type(error).__name__}: {error}"
        self._close(code, reason)

    def _reject(self, error: UserError) -> SystemExit:
        """Close the run, and return an exit that prints the error without a traceback."""
        if error.exit_code != EXIT_STOPPED:
            self._engine.events.emit("refused", reason=str(error))
        self._close(error.exit_code, str(error))
        return exit_for_error(error)

    def _close(self, code: int, reason: str) -> None:
        Run.finished = code == EXIT_OK
        self._until_exit.close()
        self._engine.events.emit("exit", code=code, step=self.step, reason=reason)
        self._engine.events.close()

    def _finish(self) -> None:
        engine, was_unfinished = self._engine, self._leads_after_end is None
        engine.discard()  # microbatches of a step that was left to the peers
        is_leader, has_marked_done = engine.is_leader(), engine.finish(mark_done=was_unfinished)
        if was_unfinished and engine.step >= engine.total_steps:
            self._leads_after_end = is_leader and has_marked_done


def run(
    run_dir: str,
    model: nn.Module,
    *others: Any,
    steps: int,
    microbatches: int | None = None,
    seed: int = 0,
    checkpoint_every: int | None = None,
    digest_every: int = 10,
    exact: bool | None = None,
    allow_change: Sequence[str] = (),
    check: Check = True,
    recheck: float | None = None,
    store: str = "",
    deterministic: bool | None = None,
    load_step: int | None = None,
    resume: bool = False,
    check_data: bool = True,
    units: int | None = None,
    save_every: int | None = None,
) -> Run:
    """Start or resume a fault-tolerant run of a custom training loop.

    A mistake in the arguments or in the loop prints one line and exits with code 2.

    Args:
        run_dir: The run directory. If it has checkpoints, the run resumes. `outlast launch --run-dir` overrides it.
        model: The model with its initial weights. Call `torch.manual_seed` before building it.
        others: The optimizer, and everything else that training changes and that has `state_dict` and
            `load_state_dict`: schedulers, further modules, averaged weights.
        steps: The number of optimizer steps.
        microbatches: The number of microbatches per step, which the groups share. Default: 1.
        seed: The seed from which each microbatch's RNG state is derived.
        checkpoint_every: Steps between checkpoints. Default: `--checkpoint.interval`, which is 100.
        digest_every: Steps between the state digests that `outlast audit` compares. 0: only at the end.
        exact: Whether to sum gradients as integers, which makes the result independent of the groups. False sums
            floats, which is a few percent faster. Default: `training.accumulation`, which is exact.
        allow_change: What may differ from the run that is resumed, such as `["steps"]` to train for longer.
        check: Whether to verify that microbatches are reproducible. Each process computes its first one twice more,
            and a group that has healed recomputes one of a peer's. `"buffers"` only verifies that the first microbatch
            leaves the model unchanged.
        recheck: The fraction of microbatches that a second group computes too, to detect silent data corruption in
            synchronous training. Default: 0, or `--fault_tolerance.recheck` if that differs from its default.
        store: A bucket or directory to which checkpoints are uploaded in the background, and from which hosts resume.
        deterministic: Whether to restrict a GPU to deterministic kernels. False disables `check` and `recheck` there,
            and gives up bitwise reproducibility. Default: `training.deterministic`.
        load_step: Resume from this step's checkpoint instead of the newest; see `checkpoint.load_step`.
        resume: Continue a run that `run.end()` ended early. Other runs always resume.
        check_data: Whether a resume may recompute the first step's losses, to verify that the data is the same.
        units: The original name of `microbatches`.
        save_every: The original name of `checkpoint_every`.
    """
    try:
        microbatches = _either("microbatches", microbatches, "units", units, default=1)
        if isinstance(steps, str | None) or isinstance(microbatches, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ConfigError(f"outlast.run(steps={steps!r}, microbatches={microbatches!r}): expected integers")
        if steps < 1 or microbatches < 1:
            raise ConfigError(f"outlast.run(steps={steps}, microbatches={microbatches}): expected at least 1 of each")
        is_integration = any(isinstance(o, FingerprintEntries) for o in others)
        microbatches *= 1 if is_integration else batch_multiplier()  # an integration multiplies its trainer's setting
        if microbatches > MAX_MICROBATCHES:
            raise ConfigError(
                f"outlast.run(microbatches={microbatches}): expected at most {MAX_MICROBATCHES:,}; pass the number of "
                "microbatches in one step, not in the whole run"
            )
        config, incarnation = _process_config(str(run_dir))
        flag = config.checkpoint.interval
        interval = _either("checkpoint_every", checkpoint_every, "save_every", save_every, default=flag)
        if flag not in (interval, Config().checkpoint.interval):
            logger.warning(f"warning: checkpoint_every={interval} overrides --checkpoint.interval={flag}")
        allow_change = [*config.checkpoint.allow_change, *allow_change]
        allow_change += ["units"] * ("microbatches" in allow_change)  # its key in the fingerprint
        _check_semi_sync_share(microbatches, config.fault_tolerance)
        training: dict[str, Any] = {
            "global_batch_size": microbatches,
            "local_batch_size": 1,
            "seq_len": NOMINAL_TARGETS,
        }
        if exact is not None:
            training["accumulation"] = "exact" if exact else "float"
        if deterministic is not None:
            training["deterministic"] = deterministic
        config = replace(
            config,
            training=replace(config.training, steps=steps, seed=seed, **training),
            checkpoint=replace(
                config.checkpoint,
                interval=interval,
                store=store or config.checkpoint.store,
                allow_change=tuple(allow_change),
                load_step=config.checkpoint.load_step if load_step is None else load_step,
            ),
            metrics=replace(config.metrics, digest_every=digest_every),
        )
        check_store("store", store)
        check_load_step(config.checkpoint)
        recheck = _recheck_rate(recheck, config.fault_tolerance)

        changes = None if is_integration else ScriptChanges(model, others, config.checkpoint.allow_change)
        built_in = [UserValues(), UnappliedGradients(not is_integration), ModuleAttributes([model, *others])]
        objects = StatefulObjects(model, [*others, *built_in, *(changes.states if changes else ())])
        device = next(iter(objects.parameters().values())).device
        use_script_device(device, config.training.deterministic)
        if device.type != "cpu" and not config.training.deterministic:
            check, recheck = False, 0.0

        ranks = Ranks(RankEnv.from_env(), device, Timeouts.from_config(config.fault_tolerance).rank_collective)
        incarnation, run_dir = ranks.first([incarnation, config.job.run_dir])
        config = with_run_dir(config, run_dir)
        events = _open_events(config, incarnation, ranks)
        loop = CustomLoop(
            config, events, objects, ranks, may_reopen=resume, recheck_rate=recheck, recheck_after_heal=check is True
        )
        return Run(loop, changes, check, check_data)
    except UserError as e:
        raise exit_for_error(e) from None


def _either(name: str, value: int | None, old_name: str, old_value: int | None, default: int) -> int:
    """Return the value of an argument that has two names."""
    if value is not None and old_value is not None:
        raise ConfigError(f"outlast.run({name}={value}, {old_name}={old_value}): these are synonyms; pass only {name}")
    return next(v for v in (value, old_value, default) if v is not None)


def _check_semi_sync_share(microbatches: int, ft: FaultTolerance) -> None:
    """Reject a step that leaves semi-synchronous groups without a microbatch, and warn if some are dropped."""
    if not ft.semi_sync_method or microbatches % ft.groups == 0:
        return
    problem = f"a step has {microbatches} microbatches, which {ft.groups} semi-synchronous groups can't share evenly"
    remedy = f"set microbatches (or the framework's gradient accumulation steps) to a multiple of {ft.groups}"
    if microbatches < ft.groups:
        raise ConfigError(f"{problem}: {remedy}")
    logger.warning(f"warning: {problem}, so it trains on only {microbatches - microbatches % ft.groups}; {remedy}")


def _recheck_rate(argument: float | None, ft: FaultTolerance) -> float:
    """Return the fraction of microbatches that a second group recomputes to detect silent data corruption.

    It is 0 unless the user sets it, because a script may count the microbatches that it computes.
    """
    if argument is None:
        return 0.0 if ft.recheck == FaultTolerance.recheck else ft.recheck
    if not 0 <= argument <= 1:
        raise ConfigError(f"outlast.run(recheck={argument!r}): expected a fraction from 0 to 1")
    return float(argument)


def _process_config(run_dir: str) -> tuple[Config, str]:
    """Return the launcher's config and incarnation id, or set up a process that runs on its own."""
    if Run.launched:
        if Run.begun:
            raise ConfigError("outlast.run was called twice: expected one run in a script that `outlast launch` starts")
        config, incarnation = Run.launched
    else:
        torch.set_num_threads(standalone_thread_count())
        retain_freed_memory()
        config, incarnation = Config(), uuid.uuid4().hex[:8]
    config = config if config.job.run_dir else with_run_dir(config, run_dir)
    Run.begun = True
    return config, incarnation


def _open_events(config: Config, incarnation: str, ranks: Ranks) -> EventLog:
    """Create the run directory and return this process's event log. Only rank 0 writes one."""
    group = config.fault_tolerance.replica_id if config.fault_tolerance.enable else 0
    common = {"group": group, "life": incarnation, "rank": ranks.rank}
    if ranks.rank:
        return NullEventLog(**common)
    checkpoint_files.make_run_dir(config.job.run_dir)
    return EventLog(config.job.run_dir, f"g{group}.{incarnation}", **common)
