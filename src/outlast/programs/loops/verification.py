"""Verifies a resume: the two steps after a checkpoint must be those of the process that wrote it.

One step isn't enough, because a lost scheduler first shows in the second. Those steps run after the checkpoint is
written, so their records are in a file of their own. A process that stops makes them too; see `stopping.py`.

If no step was recorded, the hashes of the last batches before the checkpoint are compared instead.

Other batches may only mean that the data has state which depends on all earlier reads. So the script is first started
again, and takes the slow way; see `data/positions/`. A difference beyond rounding that remains means that the
checkpoint lacks a value, or that the script isn't reproducible. To find out which, the script is resumed once more.
What differs between two equal resumes is excused, with whatever is computed from it. Any other difference is rejected.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

import xxhash

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.core.engine.engine import Engine
from outlast.core.events import kinds
from outlast.core.gradients.numerics.host_description import describe_platform
from outlast.core.lifecycle.outcome import Ended
from outlast.core.run_dir.checkpoint_files import MAX_NEXT_LOSSES_BYTES, NEXT_LOSSES, checkpoint_steps
from outlast.errors import EXIT_STOPPED, UserError
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.loops.step_record import (
    COMPUTATION,
    DATA,
    Attempt,
    Difference,
    Quantity,
    StepRecord,
    compare,
    has_results,
    is_bitwise_equal,
    varying_quantities,
    with_effects,
)
from outlast.programs.migrations.step_records import with_records_by_rank
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice

NUM_VERIFIED_STEPS = 2
MAX_SLOW_WAY_S = 1800.0
_MAX_CHECKPOINTS = 32


@dataclass(frozen=True)
class RecordedStep:
    """A step, and what it depends on besides its checkpoint. The file stores these fields.

    Attributes:
        ranks: The record of each rank.
        platform: A hash of the hardware, the number of threads and the libraries' versions.
        num_workers: The number of workers of the loader that was read last, if that is known.
        allow_change: The launch's setting of that name.
        conditions: What else a subclass of `StepVerifier` needs to explain a difference.
    """

    ranks: Attempt
    platform: str
    num_workers: int | None = None
    allow_change: Sequence[str] = ()
    conditions: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> "RecordedStep":
        """Return the step for which `asdict` has given some values."""
        return cls(**{**values, "ranks": [StepRecord(**each) for each in values["ranks"]]})


@dataclass
class ResumeCheck:
    """The progress of the check of this process's resume.

    Attributes:
        checkpoint_id: The checkpoint.
        step: Its step.
        expected: The recorded steps that are yet to be compared.
        other_resume: The steps of the preceding process, if that has asked for this one in order to compare them.
        is_slow: Whether this process has taken the slow way.
        may_go_slow: Whether the next one could.
        has_other_wrappers: Whether the code around a loader has another state than it had, which may not matter.
        found: This process's steps so far.
        is_bitwise: Whether those have exactly the recorded results.
        excused: The quantities in which they have differed beyond rounding, for a known reason.
    """

    checkpoint_id: str
    step: int
    expected: list[RecordedStep]
    other_resume: Sequence[RecordedStep]
    is_slow: bool = False
    may_go_slow: bool = False
    has_other_wrappers: bool = False
    found: list[RecordedStep] = field(default_factory=list)
    is_bitwise: bool = True
    excused: set[Quantity] = field(default_factory=set)


class StepVerifier:
    """Records the steps after each checkpoint, and compares them after a resume. All ranks call it together.

    Args:
        engine: The training's engine.
        loaders: The script's loaders, unless outlast reads the data itself.
        is_enabled: Whether to record and compare anything.

    Attributes:
        allows_lost: Whether the user has let lost values start afresh, which may explain any difference.
        lacks_values: Whether one has done so at this resume.
    """

    allows_lost = False
    lacks_values = False
    _unreported: Callable[[], None] | None = None
    num_records = NUM_VERIFIED_STEPS
    """How many records follow a checkpoint."""

    def __init__(self, engine: Engine, loaders: LoaderPositions | None, is_enabled: bool) -> None:
        self._engine = engine
        self._loaders = loaders
        self._is_enabled = is_enabled
        self._file = engine.run_dir / NEXT_LOSSES
        self._recording: dict[str, list[RecordedStep]] = {}
        """The steps since each checkpoint that has too few, by the checkpoint's id."""
        self._check = ResumeCheck("", 0, [], [])
        # This names the libraries that are imported, so every process describes it at the same place of the script.
        platform = describe_platform(engine.ranks.device, engine.config.training.deterministic)
        self._platform = engine.ranks.first(xxhash.xxh3_64_hexdigest(repr(platform).encode()))

    @property
    def needs_record(self) -> bool:
        """Whether the open step is to be recorded or verified."""
        return bool(self._recording or self._check.expected)

    @property
    def is_checking(self) -> bool:
        """Whether the open step is to be verified."""
        return bool(self._check.expected)

    def on_checkpoint(self, checkpoint_id: str = "") -> str:
        """Note that the last step is checkpointed, and return that checkpoint's id, which is new by default."""
        checkpoint_id = checkpoint_id or f"{self._engine.step}:{self._engine.events.common['life']}"
        if self._is_enabled:
            self._recording[checkpoint_id] = []
            # A resume from this checkpoint must not escape the rest of the present check.
            if self.is_checking and not self._check.excused:
                self._write()
        return checkpoint_id

    @property
    def has_recorded_results(self) -> bool:
        """Whether the next step that is to be verified was recorded at least until its loss."""
        expected = self._check.expected
        return bool(expected) and has_results(expected[0].ranks)

    def on_load(self, checkpoint_id: str) -> None:
        """Look up the steps that have followed a checkpoint, and send the loaders on the slow way if that is due."""
        engine = self._engine
        loaders = self._loaders
        stored = engine.ranks.first(self._read().get(checkpoint_id, {}) if self._is_enabled else {})
        attempts = engine.ranks.first(_attempts_in_launch(stored))
        has_failed = attempts.get("is_slow_way_due") is False
        needs_slow_way = attempts.get("is_slow_way_due") or (loaders and loaders.needs_slow_way)
        is_slow = not has_failed and engine.ranks.any(bool(needs_slow_way))
        has_slow_way = bool(loaders and loaders.has_stored_reads and loaders.needs_slow_way is None)
        self._check = ResumeCheck(
            checkpoint_id,
            engine.step,
            expected=[*map(RecordedStep.from_json, stored.get("records", ()))],
            other_resume=[*map(RecordedStep.from_json, attempts.get("slow" if is_slow else "fast", ()))],
            is_slow=is_slow,
            may_go_slow=engine.ranks.any(has_slow_way and not has_failed),
        )
        if is_slow:
            self._take_slow_way()
        elif loaders and loaders.needs_slow_way:
            loaders.needs_slow_way = None

    def on_resume(self, advice: Callable[[], str], restore_values: Callable[[], None]) -> None:
        """Begin to record the steps after the loaded checkpoint again. If there are none, compare its last batches.

        Args:
            advice: Returns what to tell the user after a difference.
            restore_values: Gives the script the checkpoint's values once more.

        Raises:
            UserError: Those batches differ, for no known reason.
        """
        engine = self._engine
        if not self._is_enabled:
            self._report("unverified", "the check is turned off")
            return
        self._recording[self._check.checkpoint_id] = []
        assert self._loaders
        # A shuffle buffer, in a wrapper or in a worker, may give the right batches for two steps, and then others.
        self._check.has_other_wrappers = engine.ranks.any(self._loaders.has_other_wrappers())
        rereadings = self._loaders.rereadings
        has_other_batches = engine.ranks.any(
            any(each.found != each.expected and not each.repeat for each in rereadings)
        )
        is_allowed = self.allows_lost or DATA in engine.config.checkpoint.allow_change
        if (self._check.has_other_wrappers or has_other_batches) and not (self._check.is_slow or is_allowed):
            self._try_other_way()
        if self.has_recorded_results:
            return
        self._verify_last_batches(advice, restore_values)
        if self._check.is_bitwise and engine.step < engine.total_steps:  # nothing has followed a finished run's last
            self._unreported = partial(self._report_unverified, f"the loss of step {engine.step + 1} wasn't recorded")

    def on_other_batches(self, reason: str) -> None:
        """Note that the epoch's data begins again, so that no record applies to the resume."""

        self._check = ResumeCheck("", self._engine.step, [], [])
        notice = f"notice: {reason}, so the newest weights continue from the start of the epoch's data"
        self._unreported = partial(self._engine.log, notice)

    def report_start(self) -> None:
        """Say why no step of the resume will be compared, if that is so."""
        if self._unreported:
            self._unreported()

    def on_step(self, record: StepRecord, advice: Callable[[], str]) -> None:
        """Verify and record the step that is about to be committed.

        Raises:
            UserError: It differs from the recorded one by more than rounding, for no known reason.
        """
        found = self._gather(record)
        if self.is_checking:
            self._verify(found, advice)
        self._record([found])

    def on_steps_after_stop(self, records: Sequence[StepRecord]) -> None:
        """Record the steps that this rank has made after a stop's checkpoint. The last may have been cut short."""
        num_steps = min(self._engine.ranks.all(len(records)))
        self._record([*map(self._gather, records[:num_steps])])

    def _gather(self, record: StepRecord) -> RecordedStep:
        engine = self._engine
        assert self._loaders
        return RecordedStep(
            ranks=[StepRecord(**values) for values in engine.ranks.all(asdict(record))],
            platform=self._platform,
            num_workers=max(engine.ranks.all(self._loaders.num_workers)),
            allow_change=[*engine.config.checkpoint.allow_change],
        )

    # Comparing -------------------------------------------------------------------------------------

    def _verify(self, found: RecordedStep, advice: Callable[[], str]) -> None:
        check = self._check
        recorded = check.expected.pop(0)
        check.found.append(found)
        if is_bitwise_equal(recorded.ranks, found.ranks):
            if check.is_bitwise:
                self._report_match(recorded)
            return
        differences = compare(recorded.ranks, found.ranks, has_equal_weights=check.is_bitwise)
        if not (differences or has_results(recorded.ranks)):
            return
        large = {quantity: each for quantity, each in differences.items() if not each.is_rounding}
        unexplained = large.keys() - self._explained(recorded, found)
        # Only the batches before a step's first loss are recorded.
        has_later_batches = any(len(each.losses) > 1 for each in found.ranks) and not check.is_slow
        if Quantity.DATA in unexplained or (Quantity.LOSS in unexplained and has_later_batches):
            self._try_other_way()
        if unexplained:
            unexplained -= self._varying(differences)
        if unexplained:
            quantity = next(each for each in large if each in unexplained)
            raise self._rejection(quantity, large[quantity].text, recorded, advice())
        check.excused |= large.keys()
        self._report_difference(next(iter(large.values())).text if large else "")

    def _verify_last_batches(self, advice: Callable[[], str], restore_values: Callable[[], None]) -> None:
        """Compare the batches that the replay has read again with the checkpoint's hashes."""
        check = self._check
        ranks = self._engine.ranks
        assert self._loaders
        rereadings = self._loaders.rereadings
        differing = [each for each in rereadings if each.found != each.expected]
        if not ranks.any(bool(differing)):
            return
        recorded = self._gather(StepRecord(data=[each.expected for each in rereadings]))
        recorded = replace(recorded, allow_change=check.expected[0].allow_change if check.expected else ())
        found = self._gather(StepRecord(data=[each.found for each in rereadings]))
        differences = compare(recorded.ranks, found.ranks)
        text = "the batch before it differs"
        if Quantity.DATA not in self._explained(recorded, found):
            check.found = [found]
            self._try_other_way()
            # A dataset may read the script's values, such as the step, which were others when it first made a batch.
            is_certain = any(each.repeat is None or each.repeat() == each.found for each in differing)
            restore_values()
            if not ranks.any(is_certain):
                check.found = []
                check.other_resume = []
                return
            if Quantity.DATA not in self._varying(differences):
                raise self._rejection(Quantity.DATA, text, recorded, advice())
        check.found = []
        check.other_resume = []
        if differences:
            check.excused.add(Quantity.DATA)
            self._report_difference(text)

    def _explained(self, recorded: RecordedStep, found: RecordedStep) -> set[Quantity]:
        """Return the quantities that may differ in the open step although no value is lost."""
        check = self._check
        allowed = {name for name in (DATA, COMPUTATION) if self._is_allowed(name, recorded)}
        if self.allows_lost or COMPUTATION in allowed or any(step == check.step for step, *_ in self._engine.changes):
            return {*Quantity}
        causes = {*check.excused}
        if check.excused:  # the weights differ already
            causes.add(Quantity.LOSS)
        has_other_workers = recorded.num_workers not in (None, found.num_workers)
        has_unordered_workers = bool(self._loaders and self._loaders.has_unordered_workers)
        if DATA in allowed or has_other_workers or self._engine.ranks.any(has_unordered_workers):
            causes.add(Quantity.DATA)
        if recorded.platform != found.platform:
            causes.add(Quantity.LOSS)
            if any(each.is_data_computed for each in found.ranks):
                causes.add(Quantity.DATA)
        explained = with_effects(causes)
        if not check.is_bitwise:  # the data may be computed from the previous step's results, as a hidden state is
            explained.add(Quantity.DATA)
        return explained

    def _is_allowed(self, name: str, recorded: RecordedStep) -> bool:
        """Return whether the user permits a difference here. A flag that stays in the command does so only once."""
        allow_change = self._engine.config.checkpoint.allow_change
        return self._permission(name, recorded) in allow_change or f"{name}:{self._check.step}" in allow_change

    def _permission(self, name: str, recorded: RecordedStep) -> str:
        """Return the entry of `allow_change` that permits a difference from a recorded step."""
        return f"{name}:{self._check.step}" if name in recorded.allow_change else name

    def _varying(self, differences: dict[Quantity, Difference]) -> set[Quantity]:
        """Return what isn't reproducible in the open step. Unless that is known, have the script resumed again."""
        check = self._check
        index = len(check.found) - 1
        if index >= len(check.other_resume):
            message = "so resuming once more, to see whether the script is reproducible"
            self._start_again(f"step {self._engine.step + 1} differs from its record, {message}")
            return set()
        varying = varying_quantities(differences, check.other_resume[index].ranks, check.found[index].ranks)
        if causes := [each.name.lower() for each in Quantity if each in varying]:
            reason = f"the {causes[0]} of step {self._engine.step + 1} differs between two equal resumes"
            self._engine.reproducibility.note_nondeterminism(reason, warns=True)
        if Quantity.DATA in varying and self._loaders:
            self._loaders.needs_slow_way = False
        return with_effects(varying)

    def _try_other_way(self) -> None:
        """Have the script started again, to take the slow way or to give that up. Return if it has been given up."""
        check = self._check
        if check.is_slow:
            self._start_again("the batches differ although all data was read again", is_slow_way_due=False)
        elif check.may_go_slow:
            self._start_again("the data differs from its record, so starting again", is_slow_way_due=True)

    def _take_slow_way(self) -> None:
        engine = self._engine
        started_at = time.monotonic()
        limit = f"{MAX_SLOW_WAY_S / 60:g} minutes"
        engine.log(f"reading the data again from the beginning of training, for at most {limit}")

        def on_read() -> None:
            if engine.stop.requested:
                raise Ended(EXIT_STOPPED)
            # Each rank may get here alone.
            if time.monotonic() - started_at > MAX_SLOW_WAY_S and self._note_attempt({"is_slow_way_due": False}):
                logger.info(f"gave up reading the data again after {limit}")
                launch_context.start_again()

        assert self._loaders
        self._loaders.take_slow_way(on_read, has_time=lambda: time.monotonic() - started_at < MAX_SLOW_WAY_S / 2)

    def _start_again(self, message: str, **notes: bool) -> None:
        """Store this process's steps, and have the launcher start another. Return if that one wouldn't find them."""
        engine = self._engine
        steps = {"slow" if self._check.is_slow else "fast": [*map(asdict, self._check.found)]}
        if engine.ranks.first(engine.ranks.rank == 0 and self._note_attempt(steps | notes)):
            engine.log(message)
            engine.ranks.all(None)  # the launcher ends all ranks at the first request
            launch_context.start_again()

    def _note_attempt(self, notes: Mapping[str, Any]) -> bool:
        """Add to what this launch's later processes know of the checkpoint. Return whether they will find that."""
        checkpoint_id = self._check.checkpoint_id
        entries = self._read()
        entry = entries.pop(checkpoint_id, {})  # so that it counts as the newest
        attempts = {**_attempts_in_launch(entry), **notes, "time_s": time.time()}
        self._store(entries | {checkpoint_id: entry | {"attempts": attempts}})
        return _attempts_in_launch(self._read().get(checkpoint_id, {})).get("time_s") == attempts["time_s"]

    def _rejection(self, quantity: Quantity, text: str, recorded: RecordedStep, advice: str) -> UserError:
        engine = self._engine
        name = DATA if quantity is Quantity.DATA else COMPUTATION
        return UserError(
            f"the run in {engine.run_dir} doesn't continue as it would have: in step {engine.step + 1}, {text}. "
            f"{advice}. Only if you have changed the {name} on purpose, pass "
            f"{remedies.allow_change([self._permission(name, recorded)])}; otherwise that trains a wrong model"
        )

    def _report_match(self, recorded: RecordedStep) -> None:
        step = self._engine.step + 1
        if self.has_recorded_results:
            return
        if self._check.has_other_wrappers:
            self._report_unverified("the code around a DataLoader has other variables than it had")
            return
        self._report("bitwise", "")
        if all(each.weights for each in recorded.ranks):
            self._engine.log(f"verified the resume: the steps up to {step} have the recorded batches and weights")
        else:
            self._engine.log(f"verified the resume: step {step} has the recorded loss")

    def _report_difference(self, text: str) -> None:
        """Say once that the run continues with other bits. `text` is "" for a difference within rounding."""
        check = self._check
        if not check.is_bitwise:
            return
        check.is_bitwise = False
        engine = self._engine
        if text and engine.checkpoints.loader.changes:  # the user has asked for another result, so no fault is to blame
            return
        reason = f"in step {engine.step + 1} after a resume, {text or 'the results differ within rounding'}"
        self._on_other_bits(reason, is_rounding=not text)
        engine.log(f"notice: {reason}, so the run continues, but not bitwise as without faults")
        self._report("inexact", text or "its results differ within rounding")

    def _on_other_bits(self, reason: str, is_rounding: bool) -> None:
        self._engine.reproducibility.note_nondeterminism(reason)

    def _report_unverified(self, reason: str) -> None:
        self._engine.log(StartupNotice("unverified_resume", f"notice: this resume can't be verified, because {reason}"))
        self._report("unverified", reason)

    def _report(self, result: kinds.ResumeResult, reason: str) -> None:
        if self.lacks_values and result != "inexact":
            result, reason = "inexact", "a value that couldn't be stored has started afresh"
        self._engine.reproducibility.note_resume({"step": self._check.step, "result": result, "reason": reason})

    # Recording -------------------------------------------------------------------------------------

    def _record(self, steps: Sequence[RecordedStep]) -> None:
        if not (self._recording and steps):
            return
        for recorded in self._recording.values():
            recorded += steps[: self.num_records - len(recorded)]
        self._write()
        self._recording = {key: each for key, each in self._recording.items() if len(each) < self.num_records}

    def _write(self) -> None:
        """Store the records. While a check is under way, the steps that it still expects count as made."""
        if self._engine.ranks.rank:
            return
        check = self._check
        entries = self._read()
        for checkpoint_id, steps in self._recording.items():
            if checkpoint_id != check.checkpoint_id or not check.expected:
                entries.pop(checkpoint_id, None)  # so that it counts as the newest
                entries[checkpoint_id] = {"records": [*map(asdict, steps or check.expected)]}
        self._store(entries)
        self._engine.checkpoints.upload_losses()

    def _store(self, entries: Mapping[str, Any]) -> None:
        """Replace the file with as many of the newest entries as fit."""
        kept = {str(step) for step in checkpoint_steps(self._engine.run_dir)}  # most interim checkpoints are gone
        kept.add(str(self._engine.step))  # whose checkpoint may be on its way
        newest = sorted(entries.items(), key=lambda pair: pair[0].partition(":")[0] in kept)[-_MAX_CHECKPOINTS:]
        while len(text := json.dumps(dict(newest)) + "\n") > MAX_NEXT_LOSSES_BYTES:
            del newest[0]
        with own_writes(), suppress(OSError):  # the next checkpoint reports a full disk
            write_atomic(self._file, text)

    def _read(self) -> dict[str, Any]:
        with suppress(OSError, ValueError, AttributeError, TypeError, KeyError):
            entries = bounded_json.load(self._file).items()
            return {key: with_records_by_rank(entry, self._engine.ranks.size) for key, entry in entries}
        return {}


def _attempts_in_launch(entry: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return what the resumes from a checkpoint have noted in this launch. An earlier launch had other code.

    That is the steps of the last "fast" and the last "slow" one, and "is_slow_way_due", which is False after a failure.
    """
    attempts = entry.get("attempts", {})
    return attempts if launch_context.plan.is_during_launch(attempts.get("time_s", 0.0)) else {}
