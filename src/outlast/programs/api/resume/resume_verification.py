"""Verifies the resume of a trainer or of `outlast.run`, by the rules of `loops/verification.py`.

Each of the two steps after a checkpoint has two records. The first is made after the all-reduce, so that a wrong batch
or loss is rejected before it is logged or applied. The second adds the update, and the learning rates that it has left.
All groups know these values, so a step has one record for the whole run, and not one for each rank.

A process that stops makes one more step for those records, or only its first microbatch; see `steps/step_sequence.py`.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, replace
from functools import cached_property
from typing import Any

import xxhash
from torch import nn

from outlast.config.context import remedies
from outlast.config.context.launch_context import launch_context
from outlast.core.checkpoint.numerics_version import SCRIPT_NUMERICS
from outlast.core.checkpoint.schedule import passes_multiple
from outlast.core.engine.engine import Engine
from outlast.core.gradients.numerics.host_description import describe_platform
from outlast.core.gradients.numerics.microbatch_summary import num_compilations
from outlast.core.gradients.numerics.rounding import OTHER_ROUNDING, required_error_suffix
from outlast.core.parallel.shards import local
from outlast.errors import UserError
from outlast.programs.data.batch_contents import hash_without_rounding
from outlast.programs.loops.step_record import Quantity, StepRecord, is_bitwise_equal, with_effects
from outlast.programs.loops.step_recorder import MAX_COMPARED, StepRecorder
from outlast.programs.loops.verification import NUM_VERIFIED_STEPS, RecordedStep, ResumeCheck, StepVerifier
from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.structure_changes import STRUCTURE
from outlast.programs.state.tracking.tracker import StateTracker
from outlast.utils.messages.startup_notices import StartupNotice

RECORDS_PER_STEP = 2
TOLERANCE = 1e-6
NONDETERMINISTIC_EPSILON = 2.0**-5
"""The precision that is assumed of a run with nondeterministic kernels. It lets a loss differ by about 1%."""
LOSS_IS_UNCHANGED = "the recorded loss is reproduced"
_MAX_NAMES = 8

BatchHash = Sequence[Any]
"""The `data` and `is_data_computed` of a `StepRecord`. The group that computes a step's first microbatch sends them."""


def is_close(recorded: str, found: str, tolerance: float = TOLERANCE) -> bool:
    """Return whether two losses, each given as its `repr`, are as equal as the same kernels make them."""
    return recorded == found or math.isclose(float(recorded), float(found), rel_tol=tolerance)


def list_attributes(names: Sequence[str]) -> str:
    """Join names for a message. Of an attribute that several objects have, only the first is listed."""
    by_attribute = dict[str, str]()
    for name in names:
        by_attribute.setdefault(name.rpartition(".")[2], name)
    listed = [*by_attribute.values()][:_MAX_NAMES]
    return ", ".join(listed) + (f" and {len(names) - len(listed)} more" if len(names) > len(listed) else "")


class ResumeVerifier(StepVerifier):
    """Records the steps after each checkpoint of a synchronous run, and compares them after a resume.

    Attributes:
        is_requested: Whether to record and compare anything.
        harmless: Describes the harmless differences from the run's fingerprint, until they are reported.
        before_update_work: If set, it is called before each call of a module in a recorded update, with that module.
    """

    num_records = NUM_VERIFIED_STEPS * RECORDS_PER_STEP
    harmless = ""
    before_update_work: Callable[[nn.Module | None], None] | None = None

    def __init__(self, engine: Engine, objects: StatefulObjects, tracker: StateTracker) -> None:
        super().__init__(engine, None, is_enabled=True)
        self._objects = objects
        self._tracker = tracker
        self._recorder = StepRecorder(objects)
        self.is_requested = False
        self._state_id = ""
        self._resumed: list[RecordedStep] = []
        """All records of the checkpoint from which the run has resumed, including those that were compared."""
        self._compared: tuple[RecordedStep, RecordedStep]
        """The records that `_verify` is comparing."""
        self._before_update: StepRecord | None = None
        """The open step's first record, until its second is made."""
        self._recorded_step = 0
        """The last step that has both records."""

    @property
    def is_enabled(self) -> bool:
        """Whether steps are recorded and compared."""
        return self.is_requested

    # Checkpoints and peers -------------------------------------------------------------------------

    def on_commit(self, update_hash: str) -> None:
        """Note that a step was committed."""
        self._state_id = f"{self._engine.step}:{xxhash.xxh3_64_hexdigest(update_hash.encode())}"
        self._expect_open_step()
        if self._recorded_step != self._engine.step:  # this group has left it to its peers, or it had no targets
            self._recording = {}

    def on_save(self) -> None:
        """Note that this group writes a checkpoint of the last commit."""
        if self.is_enabled and not self._before_update:
            self.on_checkpoint(self._state_id)

    def metadata(self) -> dict[str, Any]:
        """Return what identifies the state, and the rest of the check for a group that heals before it has ended."""
        check = self._check
        if not check.checkpoint_id or self._engine.step >= check.step + NUM_VERIFIED_STEPS:
            return {"state_id": self._state_id}
        values = {
            "checkpoint_id": check.checkpoint_id,
            "step": check.step,
            "records": [*map(asdict, self._resumed)],
            "other_resume": [*map(asdict, check.other_resume)],
            "is_bitwise": check.is_bitwise,
            "excused": sorted(each.name for each in check.excused),
        }
        return {"state_id": self._state_id, "check": values}

    def load_metadata(self, metadata: Mapping[str, Any], is_checkpoint: bool) -> None:
        """Adopt a loaded state's identity, and look up its records. All ranks call this together."""
        self._state_id = metadata.get("state_id", "")
        self._recording = {}
        self._before_update = None
        self._check = ResumeCheck("", 0, [], [])
        if is_checkpoint and self._state_id:
            self.lacks_values = bool(self._tracker.loaded and self._tracker.loaded.lost)
            self.on_load(self._state_id)
        elif "check" in metadata:
            self._check = _check_from_json(metadata["check"])
        self._resumed = self._check.expected
        self._expect_open_step()
        self._engine.microbatch_events.hold(self.is_checking)

    def _expect_open_step(self) -> None:
        """Skip the records of committed steps, which this group may have left to its peers."""
        num_committed = self._engine.step - self._check.step
        self._check.expected = self._resumed[num_committed * RECORDS_PER_STEP :]

    # Observing a step ------------------------------------------------------------------------------

    @property
    def lacks_record(self) -> bool:
        """Whether this group has written a checkpoint of the last commit, whose next step nobody has recorded."""
        has_earlier_record = self.is_checking and not self._check.excused
        return self.is_enabled and self._state_id in self._recording and not has_earlier_record

    @property
    def expected_loss(self) -> str | None:
        """The `repr` of the loss that the open step's first microbatch must have, if that was recorded."""
        if not (self.is_enabled and self.is_checking):
            return None
        return next(iter(self._check.expected[0].ranks[0].losses), None)

    @property
    def hashes_batch(self) -> bool:
        """Whether this group or a peer probably records or verifies the open step."""
        step = self._engine.step
        is_scheduled = passes_multiple(max(0, step - NUM_VERIFIED_STEPS), step, self._engine.checkpoints.interval)
        return self.is_enabled and (self.needs_record or is_scheduled or self._is_resuming)

    @property
    def _is_resuming(self) -> bool:
        """Whether the open step is the first after a resume."""
        return bool(self._state_id) and self._state_id == self._check.checkpoint_id

    @property
    def wants_gradient(self) -> bool:
        """Whether `on_gradient` has anything to do in the open step."""
        return self.needs_record or self._is_resuming

    def hash_batch(self, batch: Any) -> BatchHash:
        """Return the hash of a step's first batch."""
        return [[hash_without_rounding(batch)], False]

    @contextmanager
    def hashing_inputs(self, on_hash: Callable[[BatchHash], object]) -> Iterator[None]:
        """Context manager for a microbatch that loads its own batch, for which the model's inputs stand."""
        recorder = StepRecorder(self._objects)
        recorder.begin_batches()
        try:
            yield
        finally:
            recorder.close()
        on_hash([recorder.record.data, recorder.record.is_data_computed])

    def on_gradient(self, losses: Sequence[float], batch: BatchHash | None) -> None:
        """Verify and record the open step as far as its all-reduce, if that is due. All ranks call this together.

        Raises:
            UserError: It differs from the recorded one for no known reason.
        """
        if self._is_resuming and not self._engine.is_replay:
            self._begin_check()
        if not (self.is_enabled and self.needs_record):
            return
        self._before_update = replace(self._describe(losses, batch), rates=self._rates())
        self._observe(self._before_update)
        self._recorder.begin()
        if self.before_update_work:
            self._recorder.before_work = self.before_update_work
        else:
            self._recorder.close()

    def _begin_check(self) -> None:
        """Begin to record the steps after the loaded checkpoint again, and say so if they can't be verified."""
        if not self.is_enabled:
            self._report("unverified", "the check is turned off")
            return
        self._recording[self._check.checkpoint_id] = []
        if not self.has_recorded_results:
            self._report_unverified(f"the loss of step {self._engine.step + 1} wasn't recorded")

    def on_update(self) -> None:
        """Verify and record the open step's update, if that is due. All ranks call this together.

        Raises:
            UserError: It differs from the recorded one for no known reason.
        """
        first, self._before_update = self._before_update, None
        if first is None:
            return
        self._recorded_step = self._engine.step + 1
        own = self._recorder.end()
        # Replicas have equal hashes, so the result doesn't depend on their number.
        weights = xxhash.xxh3_64_hexdigest(" ".join(sorted({*self._engine.ranks.all(own.weights)})).encode())
        rates = first.rates + self._rates()
        self._observe(replace(first, data=[], rates=rates, update=own.update, weights=weights))

    def on_first_loss(self, losses: Sequence[float], batch: BatchHash | None) -> None:
        """Record the first microbatch after a stop's checkpoint, if that is all there is. All ranks call this."""
        self._record([self._gather(self._describe(losses, batch))])

    def close(self) -> None:
        """Stop observing the open step."""
        self._recorder.close()

    def _describe(self, losses: Sequence[float], batch: BatchHash | None) -> StepRecord:
        data, is_data_computed = batch or ([], False)
        epsilon = self._engine.workload.accumulator.epsilon
        if self._engine.reproducibility.nondeterminism:
            epsilon = max(epsilon, NONDETERMINISTIC_EPSILON)
        texts = [*map(repr, losses[:MAX_COMPARED])]
        return StepRecord(data=[*data], is_data_computed=is_data_computed, losses=texts, epsilon=epsilon)

    def _rates(self) -> list[float]:
        groups = [group for optimizer in self._objects.optimizers for group in optimizer.param_groups]
        return [float(group["lr"]) for group in groups[:MAX_COMPARED] if group.get("lr") is not None]

    def _observe(self, record: StepRecord) -> None:
        self.on_step(record, self._advice)

    def _gather(self, record: StepRecord) -> RecordedStep:
        engine = self._engine
        own = RecordedStep(
            ranks=[record],
            platform=f"{self._kernels}:{bool(num_compilations())}",
            allow_change=[*engine.config.checkpoint.allow_change],
            conditions=self._conditions(),
        )
        return RecordedStep.from_json(engine.ranks.first(asdict(own)))

    def _conditions(self) -> dict[str, Any]:
        shapes = [tuple(local(p).shape) for p in self._objects.trained_parameters().values()]
        return {
            "rollbacks": sorted(self._engine.checkpoints.loader.rollbacks),
            "shards": xxhash.xxh3_64_hexdigest(repr(shapes).encode()),
        }

    @cached_property
    def _kernels(self) -> str:
        """A hash of the platform. The script may have chosen its device after this object was made."""
        platform = describe_platform(self._engine.ranks.device, self._engine.config.training.deterministic)
        return xxhash.xxh3_64_hexdigest(repr([platform, SCRIPT_NUMERICS]).encode())

    # Comparing -------------------------------------------------------------------------------------

    def _verify(self, found: RecordedStep, advice: Callable[[], str]) -> None:
        recorded = self._check.expected[0]
        (old,) = recorded.ranks
        if recorded.conditions.get("shards") != found.conditions.get("shards"):  # so it has looked at other weights
            recorded = replace(recorded, ranks=[replace(old, update=[], weights="")])
            self._check.expected[0] = recorded
        was_rolled_back = recorded.conditions["rollbacks"] != found.conditions["rollbacks"]
        if was_rolled_back and not is_bitwise_equal(recorded.ranks, found.ranks):  # the record may be what was wrong
            self._resumed = []
            self._check.expected = []
            self._report_unverified(f"step {self._engine.step + 1} differs from one that was rolled back")
            return
        self._compared = recorded, found
        super()._verify(found, advice)
        if old.losses and all(map(is_close, old.losses, found.ranks[0].losses)):
            self.report_harmless(LOSS_IS_UNCHANGED)

    def _explained(self, recorded: RecordedStep, found: RecordedStep) -> set[Quantity]:
        engine = self._engine
        if self._tracker.starts_afresh or self._is_allowed(STRUCTURE, recorded):
            return {*Quantity}
        if self.harmless:  # only the loss can confirm that, so the platform must not excuse it
            recorded = replace(recorded, platform=found.platform)
        explained = super()._explained(recorded, found)
        if engine.ranks.any(engine.reproducibility.varies_beyond_rounding):
            explained |= with_effects({Quantity.DATA})
        return explained

    def _start_again(self, message: str, **notes: bool) -> None:
        if launch_context.is_only_group and launch_context.plan.has_single_launcher:  # peers would train on
            super()._start_again(message, **notes)

    def _rejection(self, quantity: Quantity, text: str, recorded: RecordedStep, advice: str) -> UserError:
        rejection = super()._rejection(quantity, text, recorded, advice)
        return UserError(f"{rejection}{self._engine.reproducibility.gpu_difference}")

    def _on_other_bits(self, reason: str, is_rounding: bool) -> None:
        """Take rounding that nothing explains for a kernel's. Otherwise the run stays reproducible from here on."""
        engine = self._engine
        reproducibility = engine.reproducibility
        if not is_rounding or reproducibility.nondeterminism or not self._expects_equal_bits(*self._compared):
            return
        if not reproducibility.allows_rounding:
            raise UserError(f"{reason}{required_error_suffix()}{reproducibility.gpu_difference}")
        restored = list_attributes(self._tracker.restored_library_names())
        engine.log(
            "notice: a small edit might explain a difference of the size of rounding too"
            + (f", and so might a library's value that was restored: {restored}" if restored else "")
        )
        reproducibility.note_nondeterminism(OTHER_ROUNDING, warns=True)

    def _expects_equal_bits(self, recorded: RecordedStep, found: RecordedStep) -> bool:
        if Quantity.LOSS in self._explained(recorded, found) or recorded.platform != found.platform:
            return False
        if self._is_resuming and not found.ranks[0].weights:  # no sum of gradients has had an effect yet
            return True
        engine = self._engine
        has_fixed_order = engine.config.training.accumulation == "exact" or bool(engine.workload.accumulator.shares)
        return has_fixed_order and recorded.conditions.get("shards") == found.conditions["shards"]

    def _advice(self) -> str:
        """Return where to look for the cause of a difference."""
        places = (
            "for an edit, for state that a warning has named, and for an order that comes from a set (see "
            "PYTHONHASHSEED) or, without `outlast launch`, from a directory listing"
        )
        if self.harmless:
            return f"The run was trained with {self.harmless}. Also look {places}"
        if restored := list_attributes(self._tracker.restored_library_names()):
            return (
                f"These values of libraries were restored: {restored}. If one stands for something that each process "
                f"must set up, such as a hook, pass {remedies.option('untracked', ['NAME'])}. Also look {places}"
            )
        return f"Look {places}"

    # Harmless differences and finished runs --------------------------------------------------------

    def on_first_update(self, is_loaded: bool, is_healed: bool) -> None:
        """Report the harmless differences that no recorded loss has confirmed, if this process continues a run."""
        engine = self._engine
        is_reproducible = self.is_enabled and not engine.reproducibility.nondeterminism
        is_rechecked = is_reproducible and engine.workload.spec.recheck_after_heal and engine.sync.is_synchronous
        if is_healed and is_rechecked:
            self.report_harmless("this group is rejected if it doesn't reproduce a peer's microbatch")
        elif is_loaded or engine.coordinator.num_groups > 1:
            self.report_harmless("")

    def report_finished_run(self, obstacle: str) -> None:
        """Say whether step 1 of a finished run was recomputed. `obstacle` is a clause that says why not."""
        if obstacle:
            message = (
                f"notice: the finished run wasn't verified against this script and its data, because {obstacle}; "
                "if you have changed what it trains, give the job another store or run directory"
            )
        else:
            message = "verified the finished run: step 1 has the loss that was recorded"
        self._engine.log(StartupNotice("finished_run_check", message))
        self.report_harmless("" if obstacle else LOSS_IS_UNCHANGED)

    def report_harmless(self, evidence: str) -> None:
        """Log the harmless differences once. Without a clause that gives the evidence for that, it is a warning."""
        if self.harmless and evidence:
            self._engine.log(f"notice: the run was trained with {self.harmless}. Continuing, because {evidence}")
        elif self.harmless:
            self._engine.log(
                f"warning: the run was trained with {self.harmless}. That is usually harmless, but no recorded loss "
                "confirms it: if the change affects training, use another run directory or store"
            )
        self.harmless = ""


def _check_from_json(values: Mapping[str, Any]) -> ResumeCheck:
    """Return the check that `ResumeVerifier.metadata` has described, with all records of its checkpoint."""
    return ResumeCheck(
        values["checkpoint_id"],
        values["step"],
        expected=[*map(RecordedStep.from_json, values["records"])],
        other_resume=[*map(RecordedStep.from_json, values["other_resume"])],
        is_bitwise=values["is_bitwise"],
        excused={Quantity[name] for name in values["excused"]},
    )
