"""Detects that a run is resumed with other data or another loss, by recomputing the losses of its first step.

A run records those losses (its *origin*). They are recomputed if the run has finished, because it has no next step to
verify, and would return its model without training. If a custom loop loads its own data, of which the fingerprint has
no hashes, they are also recomputed if the run is resumed by a different command.

A custom loop's body runs once more for that. An integration computes only one microbatch, and makes no update. The
files that either writes meanwhile are discarded. A custom loop with `data=` isn't checked, because its script needn't
expect a repeated step, and not every effect of that can be prevented.
"""

import base64
import sys
from collections import Counter
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import torch
import xxhash

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.core.engine.rescaling import accumulate_locally
from outlast.core.engine.step_plan import StepPlan
from outlast.core.events import NullEventLog
from outlast.core.gradients import side_values
from outlast.core.gradients.numerics.host_description import describe_processor
from outlast.core.gradients.numerics.microbatch_check import module_hashes
from outlast.core.gradients.numerics.rounding import is_loss_rounding, likely_kernels
from outlast.core.run_dir.checkpoint_files import done_marker
from outlast.core.run_dir.run_identity import MIXED_HARDWARE
from outlast.errors import UserError
from outlast.programs.api.resume.resume_verification import TOLERANCE, is_close
from outlast.programs.api.state.workload import CustomLoop
from outlast.programs.api.step import Microbatch, Step, StepChecked
from outlast.programs.api.steps.step_driver import StepDriver
from outlast.programs.effects.diverted_writes import diverting_writes
from outlast.programs.loops.step_record import COMPUTATION, DATA
from outlast.programs.loops.step_recorder import MAX_COMPARED
from outlast.utils.messages.credentials import redact_arguments
from outlast.utils.patching import assigned
from outlast.utils.user_program import script_text

_calls = Counter[str]()


def command_hash(run_dir: str) -> str:
    """Return a hash that identifies this invocation of the script, to detect a resume by a different command.

    It covers the script's text and arguments, and the number of earlier calls for the directory in this process.
    """
    _calls[folder := str(Path(run_dir).resolve())] += 1
    return xxhash.xxh3_64_hexdigest(ascii([script_text(), redact_arguments(sys.argv[1:]), [], _calls[folder]]).encode())


def why_incomparable(metadata: Mapping[str, Any], allow_change: Collection[str], has_data_hashes: bool) -> str:
    """Return why the first step of a checkpoint's run can't be compared with this program's, or an empty string.

    A loss may depend on the run's length. Without `has_data_hashes`, an extended run is compared nevertheless, because
    nothing else would detect other data.
    """
    if not (metadata.get("origin") or {}).get("losses"):
        return "it has no recorded loss of step 1"
    if any(key != "steps" for _, key, *_ in metadata["changes"]):
        return "its settings were changed on purpose"
    if metadata["changes"] and has_data_hashes:
        return "its length was changed, on which a loss may depend"
    return "allow_change permits another loss" if {DATA, COMPUTATION} & {*allow_change} else ""


def check_loss(
    origin: Mapping[str, Any], number: int, loss: float, machine: str, run_dir: Path, epsilon: float
) -> bool:
    """Check a microbatch's mean loss at the initial weights against the one that the run recorded.

    Returns:
        Whether it passes only as rounding in the precision `epsilon`, which is 0 if determinism is required.

    Raises:
        UserError: They differ by more than rounding.
    """
    recorded = float(origin["losses"][str(number)])
    tolerance = TOLERANCE if machine == origin["machine"] else 5e-3  # other kernels, perhaps in bfloat16
    is_equal = is_close(repr(recorded), repr(loss), tolerance)
    if not (is_equal or (epsilon and is_loss_rounding(recorded, loss, epsilon))):
        raise UserError(
            f"{run_dir} holds another experiment: at the initial weights, microbatch {number} had the loss "
            f"{recorded:.7g} in that run and has {loss:.7g} now, so the data or the loss function differs; use "
            f"another directory, or continue that run with {remedies.allow_change([DATA])}"
        )
    return not is_equal


def _has_drawn_on_gpu() -> bool:
    """Return whether a GPU's global generator has been used since it was seeded."""
    return torch.cuda.is_initialized() and any(generator.get_offset() for generator in torch.cuda.default_generators)


def _processor(machine: str) -> str:
    """Return the GPU or CPU in the description of a machine, without the version of torch."""
    return machine.rpartition(", torch ")[0]


class DataCheck:
    """Detects a resume with different data, by recomputing the run's first step and comparing its losses.

    Args:
        loop: The run's workload.
        driver: Drives its microbatches.
        user_values: `run.state`.
        is_pure: Step 1 can be expected to have the same losses in each process.
        has_data_hashes: The fingerprint covers the data, as an integration's does, so only a finished run is checked.

    Attributes:
        is_due: Whether the first step has to be recomputed.
        obstacle: Why it can't be, as a clause, or an empty string.
    """

    def __init__(
        self, loop: CustomLoop, driver: StepDriver, user_values: dict[str, Any], is_pure: bool, has_data_hashes: bool
    ) -> None:
        self._has_data_hashes = has_data_hashes
        self._loop = loop
        self._engine = loop.engine
        self._state = loop.state
        self._driver = driver
        self._user_values = user_values
        self._is_pure = is_pure
        self._command = loop.engine.ranks.first(command_hash(loop.engine.config.job.run_dir))
        self._beginning: dict[str, Any] = {}
        self._is_first = False
        self.is_due = False
        self.obstacle = ""
        loop.state.keep_initial = self._decide

    def _decide(self, metadata: Mapping[str, Any]) -> bool:
        """Decide from a checkpoint's metadata whether the first step must be recomputed; set and return `is_due`."""
        engine = self._engine
        self.obstacle = why_incomparable(metadata, engine.config.checkpoint.allow_change, self._has_data_hashes)
        is_finished = metadata["ends"] or metadata["step"] >= engine.total_steps
        if self.obstacle:
            self.is_due = False
        elif self._has_data_hashes:
            finished_at = (done_marker(engine.run_dir) or {}).get("time_s", 0)
            self.is_due = is_finished and not engine.ranks.first(launch_context.plan.is_during_launch(finished_at))
        else:
            self.is_due = metadata["origin"]["command"] != self._command or (is_finished and self._is_pure)
        return self.is_due

    def before_step(self) -> None:
        """Record the weights' hash and `run.state` before the run's first step, so that a resume can recompute it.

        If the first step has changed layers, hooks or schedulers, disable the check, because that can't be undone.
        """
        state = self._state
        follows_first, self._is_first = self._is_first, False
        if follows_first and self._driver.has_changed_structure():
            state.origin = {**state.origin, "losses": {}}
        if self._engine.step == 0 and not state.origin:
            objects = self._loop.objects
            key = objects.references.stateful[id(self._user_values)]  # the placeholders of its secrets begin with it
            encoded = side_values.encode(self._user_values, key, objects.references)
            self._beginning = {"weights": self._weights(), "state": base64.b64encode(encoded).decode()}

    def record(self, plan: StepPlan) -> None:
        """Record the first step's microbatch losses after its all-reduce, for a later resume to compare against."""
        loop = self._loop
        sync = self._engine.sync
        beginning, self._beginning = self._beginning, {}
        if not beginning or plan.is_replay:
            return
        count = loop.spec.microbatches
        by_slot = loop.accumulator.mean_losses()
        indices = range(count) if sync.is_synchronous else sorted(sync.leased)[:count]
        losses = {str(loop.microbatch_number(i)): repr(by_slot[sync.slot(i)]) for i in indices[:MAX_COMPARED]}
        if loop.has_unreproducible_items or (self._has_data_hashes and not (plan.totals and plan.totals.tokens)):
            losses = {}
        origin = {"command": self._command, "machine": self._machine(), "step": plan.number, "losses": losses}
        self._state.origin = beginning | origin
        self._is_first = True

    def first_step(self) -> Iterator[Step]:
        """Yield the run's first step again at the initial weights, to check its losses against the recorded ones.

        No events are emitted, the script's writes to files are discarded, and the resumed state is restored afterwards.

        Raises:
            UserError: Its losses aren't those that the run recorded.
        """
        engine = self._engine
        origin = self._state.origin
        is_finished = engine.step >= engine.total_steps
        if self._has_data_hashes and (engine.is_replay or not is_finished):  # it was reopened, and has a next step
            self._state.drop_initial_state()
            return
        with self._state.at_initial_state():
            # They may have changed between outlast.run and the loop, or have been taken from another group.
            if is_comparable := self._weights() == origin["weights"]:
                yield from self._recompute(origin)
            else:
                self.obstacle = "it began with other initial weights"
        if is_comparable:
            self._state.origin = {**origin, "command": self._command}
        if is_finished:
            self._loop.verifier.report_finished_run(self.obstacle)

    def _recompute(self, origin: Mapping[str, Any]) -> Iterator[Step]:
        """Yield the first step, once the state is the initial one."""
        engine = self._engine
        engine.log(f"recomputing step {origin['step']} to check that the data is that of the run in {engine.run_dir}")
        self._user_values.clear()
        self._user_values.update(side_values.decode(base64.b64decode(origin["state"]), self._loop.objects.references))
        step = Step(origin["step"])
        numbers = [int(number) for number in origin["losses"]]
        with assigned(engine, "events", NullEventLog(**engine.events.common)), diverting_writes(engine.run_dir):
            if self._loop.objects.front_end.has_fixed_loop:  # it leaves the step without an update
                with closing(self._driver.body(step, self._first_microbatch(step, numbers[0]))) as body:
                    yield next(body)
            else:
                yield from self._driver.body(step, self._microbatches(step, numbers))
        self._loop.accumulator.clear()

    def _first_microbatch(self, step: Step, number: int) -> Generator[Microbatch]:
        """Yield one microbatch, compare its loss, and raise `StepChecked`."""
        self._driver.microbatch_loops.begin_first_phase(step)
        recorded = self._state.origin["losses"][str(number)]
        loss = yield from self._trial(number)
        has_drawn = _has_drawn_on_gpu()
        if not is_close(recorded, repr(loss)) and repr(loss) != repr((yield from self._trial(number))):
            self.obstacle = "step 1 has another loss each time"
        else:
            self._compare(step, {number: loss}, has_drawn)
        raise StepChecked

    def _trial(self, number: int) -> Generator[Microbatch, None, float]:
        with self._engine.coordinator.busy():
            loss, weight, _ = yield from self._driver.runner.trial(0, number, None)
        return self._engine.ranks.first(loss / max(weight, 1))

    def _microbatches(self, step: Step, numbers: Sequence[int]) -> Generator[Microbatch]:
        self._driver.microbatch_loops.begin_first_phase(step)
        engine = self._engine
        accumulator = self._loop.accumulator
        plan = StepPlan(lambda _: iter(()))
        tasks = accumulator.rank_tasks(range(len(numbers)))
        has_drawn = False
        settle = partial(accumulator.settle, num_microbatches=len(numbers))
        for task in accumulate_locally(engine, plan, lambda: tasks, settle):
            with engine.coordinator.busy():
                yield from self._driver.runner.accumulate(task, numbers[task.index], plan.is_redo)
            has_drawn |= _has_drawn_on_gpu()
        self._compare(step, dict(zip(numbers, accumulator.mean_losses(), strict=False)), has_drawn)
        assert plan.totals
        self._driver.update.begin(step, plan.totals, len(numbers), is_first=step == 1)

    def _compare(self, step: Step, losses: Mapping[int, float], has_drawn: bool) -> None:
        """Check some microbatches' losses. `has_drawn` says whether they have used a GPU's generator on this rank."""
        engine = self._engine
        has_drawn = engine.ranks.any(has_drawn)
        epsilon = max(engine.ranks.all(self._loop.accumulator.epsilon))
        if not engine.reproducibility.allows_rounding:
            epsilon = 0.0
        origin = self._state.origin
        machine = self._machine()
        try:
            for number, loss in losses.items():
                # The run stays reproducible for now, so that the next step's losses are still verified.
                if check_loss(origin, number, loss, machine, engine.run_dir, epsilon):
                    self._loop.log_once(
                        f"notice: the losses of step {step} differ from the recorded ones. Rounding explains "
                        f"that{likely_kernels()}, but so might similar data"
                    )
        except UserError as error:
            if not has_drawn or _processor(machine) == _processor(origin["machine"]):
                raise
            self._on_other_gpu(error, f"{_processor(origin['machine'])}, and this host has {_processor(machine)}")

    def _on_other_gpu(self, error: UserError, devices: str) -> None:
        """Handle other losses on another model of GPU, where the same seed gives other dropout masks and noise."""
        ft = self._engine.config.fault_tolerance
        if not (ft.mixed_hardware or ft.semi_sync_method):
            raise UserError(
                f"{error}. If the data is the same, the GPU may draw other random numbers: that run began on "
                f"{devices}; to resume on it, use outlast launch --{MIXED_HARDWARE}"
            ) from None
        self.obstacle = "its first step has other losses on this GPU"
        self._engine.log(
            f"warning: the data can't be compared with the run's, because its first step has other losses here. The "
            f"GPU may draw other random numbers: the run began on {devices}"
        )

    def _weights(self) -> str:
        hashes = module_hashes(self._loop.objects.modules())
        return self._engine.ranks.first(xxhash.xxh3_64_hexdigest(repr([*hashes.values()]).encode()))

    def _machine(self) -> str:
        ranks = self._engine.ranks
        return ranks.first(f"{describe_processor(ranks.device)}, torch {torch.__version__}")
