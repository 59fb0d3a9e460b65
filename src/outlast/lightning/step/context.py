"""What the parts of the executor share, for a whole `fit` and for one step."""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from outlast.frameworks.interface import IntegrationRun
from outlast.lightning.data.batch_reader import BatchReader
from outlast.lightning.data.training_data import TrainingData
from outlast.lightning.hooks import BATCH_HOOKS, Phase, has_hook, reseed
from outlast.lightning.shared_clock import SharedClock
from outlast.lightning.step.batch_effects import BatchEffects
from outlast.lightning.step.batch_sharing import BatchSharingPolicy
from outlast.lightning.step.plan import StepPlan
from outlast.programs.api.step import Step
from outlast.programs.effects.batch_watch import BatchWatch, BatchWatcher
from outlast.programs.effects.buffers.batch_buffers import BatchBuffers


class StateReplaced(Exception):
    """Raised to leave Lightning's loop when a peer's or checkpoint's state was loaded, or the run has ended."""


@dataclass
class FitContext:
    """The objects that all steps of one `Trainer.fit` call share.

    Attributes:
        notify: Logs a performance notice, once per text.
        has_batch_hooks: Whether code other than `training_step` reads the batches or their outputs.
        optimization: Lightning's loop that makes the closures.
        shared_steps: The number of this process's steps whose batches were shared with other groups.
        obstacles: How many of those batches, apart from a step's first, every group had to run, by the reason.
    """

    run: IntegrationRun
    trainer: Any
    data: TrainingData
    reader: BatchReader
    watcher: BatchWatcher
    effects: BatchEffects
    buffers: BatchBuffers
    sharing: BatchSharingPolicy
    clock: SharedClock
    notify: Callable[[str], None]
    has_batch_hooks: bool = field(init=False)
    optimization: Any = field(init=False)
    shared_steps: int = 0
    obstacles: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.has_batch_hooks = has_hook(self.trainer, *BATCH_HOOKS)
        self.optimization = self.trainer.fit_loop.epoch_loop.automatic_optimization

    @property
    def is_check_due(self) -> bool:
        """Whether to check that the batches are independent, as in this process's shared steps 1, 2, 4, 8 and so on."""
        return (self.shared_steps + 1).bit_count() == 1

    def attach(self, values: dict[str, Any], index: int) -> None:
        """Add this group's clock reading, and its record of reading the batch at `index`, to side values."""
        self.clock.attach(values)
        self.reader.attach(values, index)


@dataclass
class Span:
    """Identifies and loads the batches whose gradients are accumulated for one optimizer step.

    Attributes:
        indices: Their indices in the epoch. There are none if the loop ends before it reaches a batch of the step.
        first_number: The first batch's number among all microbatches of the run. It determines the seeds.
        load: Returns the batch with an index.
        leased: In semi-synchronous training, returns the batch of a microbatch by its number, if it has one.
        is_local: Whether they follow the all-reduce of the run's step, so that every process computes them.
        first_batch: A copy of the first one as the hooks have left it, or an `UnreadBatch`.
    """

    indices: range
    first_number: int
    load: Callable[[int], Any]
    leased: Callable[[int], Any] | None = None
    is_local: bool = False
    first_batch: Any = None


@dataclass
class StepState:
    """The step that is being computed.

    Attributes:
        plan: It is replaced if a batch turns out to depend on an earlier one.
        start: The attributes at the beginning of the step.
        has_zero_grad_hook: Whether the program's code runs when the gradient is zeroed.
        num_shares: That of the plan, or 1 once the shares have been averaged.
        is_closed: Whether Lightning's loop has finished the step's batches, or has left them.
    """

    context: FitContext
    step: Step
    span: Span
    plan: StepPlan
    start: BatchWatch
    has_zero_grad_hook: bool
    num_shares: int
    is_closed: bool = False

    def recorded(self, i: int, rank: int = 0) -> Mapping[str, Any]:
        """Return the side values of the microbatch that has computed a rank's batch `i`."""
        values = self.step.values
        slot = self.plan.batches[i].slots[rank]
        assert slot is not None
        if self.span.leased:  # a group may have fewer microbatches than the loop has batches
            return values[slot % len(values)] or values[0]
        return values[slot]

    def reseed(self, i: int, *phase: Phase) -> None:
        """Seed the global RNGs for batch `i`, or for the code before or after it."""
        reseed(self.context.trainer, self.span.first_number + i, *phase)
