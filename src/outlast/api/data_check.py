"""Detects that a custom loop is resumed with different data, by recomputing the losses of the run's first step.

outlast can't see a script's data, so a run records those losses (its *origin*). Recomputing them runs the script's loop
body once more, so it is done only if the run is resumed by a different command, or has finished and would return its
model without training.
"""

import base64
import sys
from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import xxhash

from outlast.api.resume_verification import DATA, MAX_MICROBATCHES, TOLERANCE, is_close
from outlast.api.step import Microbatch, Step
from outlast.api.step_driver import StepDriver
from outlast.api.workload import CustomLoop
from outlast.config import remedies
from outlast.engine.rescaling import accumulate_locally
from outlast.engine.step_plan import StepPlan
from outlast.errors import UserError
from outlast.events import NullEventLog
from outlast.gradients import side_values
from outlast.gradients.numerics.host_description import describe_processor
from outlast.gradients.numerics.microbatch_check import module_hashes
from outlast.gradients.numerics.rounding import is_loss_rounding, likely_kernels
from outlast.state.storage.run_identity import MIXED_HARDWARE
from outlast.utils.patching import assigned
from outlast.utils.user_program import script_text

_calls = Counter[str]()


def command_hash(run_dir: str) -> str:
    """Return a hash that identifies this invocation of the script, to detect a resume by a different command.

    It covers the script's text and arguments, and the number of earlier calls for the directory in this process.
    """
    _calls[folder := str(Path(run_dir).resolve())] += 1
    return xxhash.xxh3_64_hexdigest(ascii([script_text(), sys.argv[1:], [], _calls[folder]]).encode())


def is_in_doubt(metadata: Mapping[str, Any], command: str, steps: int, is_pure: bool) -> bool:
    """Return whether a resume must recompute the run's first step, to verify that the data is unchanged.

    Args:
        metadata: The checkpoint's metadata.
        command: As from `command_hash`.
        steps: The length of the run.
        is_pure: Microbatches are checked to depend only on their number and the weights.
    """
    origin = metadata.get("origin") or {}
    if not origin.get("losses") or any(key != "steps" for _, key, *_ in metadata["changes"]):
        return False
    return origin["command"] != command or (is_pure and (metadata["ends"] or metadata["step"] >= steps))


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
        is_pure: Microbatches are checked to depend only on their number and the weights.
    """

    def __init__(self, loop: CustomLoop, driver: StepDriver, user_values: dict[str, Any], is_pure: bool) -> None:
        self._loop, self._engine, self._state, self._driver = loop, loop.engine, loop.state, driver
        self._user_values, self._is_pure = user_values, is_pure
        self._command = loop.engine.ranks.first(command_hash(loop.engine.config.job.run_dir))
        self._beginning: dict[str, Any] = {}
        self._is_first = False
        self.is_due = False
        """Whether the first step has to be recomputed."""
        loop.state.keep_initial = self._decide

    def _decide(self, metadata: Mapping[str, Any]) -> bool:
        """Decide from a checkpoint's metadata whether the first step must be recomputed; set and return `is_due`."""
        is_allowed = DATA in self._engine.config.checkpoint.allow_change
        self.is_due = not is_allowed and is_in_doubt(metadata, self._command, self._engine.total_steps, self._is_pure)
        return self.is_due

    def before_step(self) -> None:
        """Record the weights' hash and `run.state` before the run's first step, so that a resume can recompute it.

        If the first step has changed layers, hooks or schedulers, disable the check, because that can't be undone.
        """
        state, follows_first, self._is_first = self._state, self._is_first, False
        if follows_first and self._driver.has_changed_structure():
            state.origin = {**state.origin, "losses": {}}
        if self._engine.step == 0 and not state.origin:
            encoded = base64.b64encode(side_values.encode(self._user_values)).decode()
            self._beginning = {"weights": self._weights(), "state": encoded}

    def record(self, plan: StepPlan) -> None:
        """Record the first step's microbatch losses after its all-reduce, for a later resume to compare against."""
        loop, sync, beginning, self._beginning = self._loop, self._engine.sync, self._beginning, {}
        if not beginning or plan.is_replay:
            return
        count, by_slot = loop.spec.microbatches, loop.accumulator.mean_losses()
        indices = range(count) if sync.is_synchronous else sorted(sync.leased)[:count]
        losses = {str(loop.microbatch_number(i)): repr(by_slot[sync.slot(i)]) for i in indices[:MAX_MICROBATCHES]}
        losses = {} if loop.has_unreproducible_items else losses
        origin = {"command": self._command, "machine": self._machine(), "step": plan.number, "losses": losses}
        self._state.origin, self._is_first = beginning | origin, True

    def first_step(self) -> Iterator[Step]:
        """Yield the run's first step again at the initial weights, to check its losses against the recorded ones.

        No events are emitted, and the resumed state is restored afterwards.

        Raises:
            UserError: Its losses aren't those that the run recorded.
        """
        engine, origin = self._engine, self._state.origin
        with self._state.at_initial_state():
            if self._weights() != origin["weights"]:
                return  # changed between outlast.run and the loop, or taken from another group: nothing to compare
            engine.log(
                f"recomputing step {origin['step']} to check that the data is that of the run in {engine.run_dir}"
            )
            self._user_values.clear()
            self._user_values.update(side_values.decode(base64.b64decode(origin["state"])))
            step = Step(origin["step"])
            with assigned(engine, "events", NullEventLog(**engine.events.common)):
                yield from self._driver.body(step, self._microbatches(step, [int(n) for n in origin["losses"]]))
            self._loop.accumulator.clear()
        self._state.origin = {**origin, "command": self._command}

    def _microbatches(self, step: Step, numbers: Sequence[int]) -> Generator[Microbatch, None, None]:
        self._driver.microbatch_loops.begin_first_phase(step)
        engine, accumulator, plan = self._engine, self._loop.accumulator, StepPlan(lambda _: iter(()))
        tasks, has_drawn = accumulator.rank_tasks(range(len(numbers))), False
        for task in accumulate_locally(engine, plan, lambda: tasks, lambda: accumulator.settle(units=len(numbers))):
            with engine.coordinator.busy():
                yield from self._driver.runner.accumulate(task, numbers[task.index], plan.is_redo)
            has_drawn |= _has_drawn_on_gpu()
        has_drawn = engine.ranks.any(has_drawn)
        epsilon = max(engine.ranks.all(accumulator.epsilon))
        if not engine.reproducibility.allows_rounding:
            epsilon = 0.0
        origin, machine = self._state.origin, self._machine()
        try:
            for number, loss in zip(numbers, accumulator.mean_losses(), strict=False):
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
        assert plan.totals
        self._driver.update.begin(step, plan.totals, len(numbers), is_first=step == 1)

    def _on_other_gpu(self, error: UserError, devices: str) -> None:
        """Handle other losses on another model of GPU, where the same seed gives other dropout masks and noise."""
        ft = self._engine.config.fault_tolerance
        if not (ft.mixed_hardware or ft.semi_sync_method):
            raise UserError(
                f"{error}. If the data is the same, the GPU may draw other random numbers: that run began on "
                f"{devices}; to resume on it, use outlast launch --{MIXED_HARDWARE}"
            ) from None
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
