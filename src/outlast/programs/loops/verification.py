"""Verifies a resume: the two steps after a checkpoint must be those of the process that wrote it.

One step isn't enough, because a lost scheduler first shows in the second. Those steps run after the checkpoint is
written, so their records are in a file of their own. A process that stops doesn't make them.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Any

import xxhash

from outlast.config.context import remedies
from outlast.core.engine.engine import Engine
from outlast.core.gradients.numerics.host_description import describe_platform
from outlast.core.gradients.numerics.rounding import is_loss_rounding
from outlast.core.run_dir.checkpoint_files import NEXT_LOSSES, checkpoint_steps
from outlast.errors import UserError
from outlast.programs.api.resume.resume_verification import COMPUTATION
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic

NUM_VERIFIED_STEPS = 2
_MAX_RECORDS = 32


@dataclass(frozen=True)
class StepRecord:
    """What all ranks have observed in a step.

    Attributes:
        batches: A hash of the items that its loops have got.
        losses: The `repr` of each loss that was passed to `backward`.
        rates: The learning rates of each update.
        weights: A hash of the updated weights.
        epsilon: The machine epsilon of the lowest precision in its forward passes.
    """

    batches: str
    losses: Sequence[str]
    rates: Sequence[float]
    weights: str
    epsilon: float


class Difference(Enum):
    """How a step compares with its record."""

    NONE = auto()
    DATA = auto()
    ROUNDING = auto()
    COMPUTATION = auto()


def compare(recorded: StepRecord, found: StepRecord) -> tuple[Difference, str]:
    """Return how a step differs from its record, and a clause that describes that."""
    if recorded.batches != found.batches:
        return Difference.DATA, "the batch differs"
    if len(recorded.losses) != len(found.losses) or len(recorded.rates) != len(found.rates):
        return Difference.COMPUTATION, "the number of backward passes or of updates differs"
    epsilon = max(recorded.epsilon, found.epsilon)
    pairs = [
        *(("learning rate", *pair) for pair in zip(recorded.rates, found.rates, strict=True)),
        *(("loss", float(old), float(new)) for old, new in zip(recorded.losses, found.losses, strict=True)),
    ]
    for name, old, new in pairs:
        if not is_loss_rounding(old, new, epsilon):
            return Difference.COMPUTATION, f"the {name} was {old:.8g} before the restart, and is {new:.8g} now"
    if recorded.weights != found.weights:
        return Difference.ROUNDING, "the updated weights differ, although the losses agree up to rounding"
    return Difference.NONE, ""


class StepVerifier:
    """Records the steps after each checkpoint, and compares them after a resume. All ranks call it together.

    Args:
        engine: The training's engine.
        is_enabled: Whether the script is taken to be reproducible.
    """

    def __init__(self, engine: Engine, is_enabled: bool) -> None:
        self._engine = engine
        self._is_enabled = is_enabled
        self._file = engine.run_dir / NEXT_LOSSES
        self._recording: dict[str, list[StepRecord]] = {}
        """The steps since each checkpoint that has too few, by the checkpoint's id."""
        self._expected: list[StepRecord] = []
        self._has_other_platform = False

    @property
    def needs_record(self) -> bool:
        """Whether the open step is to be recorded or verified."""
        return bool(self._recording or self._expected)

    def on_checkpoint(self) -> str:
        """Note that the last step is checkpointed, and return an id for that checkpoint."""
        checkpoint_id = f"{self._engine.step}:{self._engine.events.common['life']}"
        if self._is_enabled:
            self._recording[checkpoint_id] = []
        return checkpoint_id

    def on_resume(self, checkpoint_id: str) -> None:
        """Look up the steps that have followed a checkpoint. Record them now, unless they are all there."""
        engine = self._engine
        stored = engine.ranks.first(self._read().get(checkpoint_id)) or {"steps": []}
        if not self._is_enabled or engine.reproducibility.nondeterminism:
            return
        self._expected = [StepRecord(**each) for each in stored["steps"]]
        self._has_other_platform = engine.ranks.first(stored.get("platform") != self._platform)
        if not self._expected:
            engine.log(f"notice: this resume can't be verified, because step {engine.step + 1} wasn't recorded")
            self._recording[checkpoint_id] = []

    def on_step(self, found: StepRecord, advice: Callable[[], str]) -> None:
        """Verify and record the step that is about to be committed.

        Raises:
            UserError: It has the recorded batch, but differs by more than rounding, for no known reason.
        """
        if self._expected:
            self._verify(self._expected.pop(0), found, advice)
        if self._recording:
            for steps in self._recording.values():
                steps.append(found)
            self._write()
            self._recording = {key: steps for key, steps in self._recording.items() if len(steps) < NUM_VERIFIED_STEPS}

    def _verify(self, recorded: StepRecord, found: StepRecord, advice: Callable[[], str]) -> None:
        engine = self._engine
        step = engine.step + 1
        difference, text = compare(recorded, found)
        if difference is Difference.NONE:
            if not self._expected:
                engine.log(f"verified the resume: the steps up to {step} have the recorded batches and weights")
            return
        self._expected = []
        if difference is Difference.COMPUTATION and not self._is_explained():
            raise UserError(
                f"the run in {engine.run_dir} doesn't continue as it would have: in step {step}, the batch is the "
                f"same, but {text}. {advice()}. Only if you have changed the computation on purpose, pass "
                f"{remedies.allow_change([COMPUTATION])}; otherwise that trains a wrong model"
            )
        engine.reproducibility.note_nondeterminism(f"in step {step} after a resume, {text}", warns=True)

    def _is_explained(self) -> bool:
        """Return whether something other than a lost value may have changed a step's results."""
        engine = self._engine
        is_meant = COMPUTATION in engine.config.checkpoint.allow_change or engine.last_changed_step > 0
        return is_meant or self._has_other_platform or bool(engine.reproducibility.nondeterminism)

    def _write(self) -> None:
        engine = self._engine
        if engine.ranks.rank:
            return
        kept = {str(step) for step in checkpoint_steps(engine.run_dir)}  # most interim checkpoints are gone
        records = dict(sorted(self._read().items(), key=lambda pair: pair[0].partition(":")[0] in kept)[-_MAX_RECORDS:])
        for checkpoint_id, steps in self._recording.items():
            records[checkpoint_id] = {"platform": self._platform, "steps": [*map(asdict, steps)]}
        with suppress(OSError):  # the next checkpoint reports a full disk
            write_atomic(self._file, json.dumps(records) + "\n")
        engine.checkpoints.upload_losses()

    def _read(self) -> Mapping[str, Any]:
        with suppress(OSError, ValueError, AttributeError):
            return {key: record for key, record in bounded_json.load(self._file).items() if record.get("steps")}
        return {}

    @cached_property
    def _platform(self) -> str:
        platform = describe_platform(self._engine.ranks.device, self._engine.config.training.deterministic)
        return xxhash.xxh3_64_hexdigest(repr(platform).encode())
