"""One optimizer step, as the engine hands it to a front end: the built-in trainer, `outlast.run` or an integration.

The microbatches of a rank aren't known when a step begins, because it may have to take over those of a lost peer. So
a step is an iterator of tasks, and every front end does this:

    for plan in engine:
        for task in plan:
            engine.record(task, forward_backward(task))  # a `MicrobatchResult`
        update(plan.totals)

The plan also carries what the engine and the front end have to tell each other about the step.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from outlast.core.engine.tasks import Task
from outlast.core.gradients.interface import Totals
from outlast.core.gradients.numerics.rounding import Summary


class StepAbandoned(Exception):
    """Raised between a step's tasks, to end them without `totals`, because this group has to stop."""


@dataclass
class StepPlan:
    """One optimizer step. Iterating over it yields this rank's tasks, and ends when the gradient is all-reduced.

    A peer's failure adds tasks during the iteration. If gradients are summed as integers, a change of their
    fixed-point range repeats the tasks.

    The attributes fall into three groups: the kind of step, its outcome, and the hashes with which the groups check
    each other. An *inner step* is a step of semi-synchronous training in which only this group's weights change. A
    *recheck* computes a microbatch again on another group, to detect silent data corruption.

    Attributes:
        tasks: Generates the tasks, and fills in the other attributes.
        number: The step's number, from 1.
        is_inner: Whether this is an inner step.
        is_extra: Whether this is an inner step that a user's schedulers and counters must not count; see `StepClock`.
        is_idle: Whether this is an inner step without tasks, which only advances a user's schedulers and counters.
        is_replay: Whether other groups have committed the step already, so that only its update remains to be applied.
        is_redo: Whether the current task was computed before, with another fixed-point range.

        totals: The result of the all-reduce, once the tasks have ended. None if this group left the step to its peers.
        skipped: Why the update is skipped, or "". Without `totals`, why a peer's state replaces this group's after
            the step.
        peer_metadata: The metadata of that peer's state.
        commit_fields: Additional fields of the step's `commit` event.

        hashed_indices: The training microbatches whose gradients must be hashed, because another group rechecks them.
        gradient_hashes: The front end's hashes for those microbatches and for `RECHECK` tasks.
        summaries: The front end's summaries of the same gradients, which tell rounding from a fault if hashes differ.
        items_hash: A hash of the results so far, if the front end has divided items among the groups, as `step.map`
            does.
        update_hash: A hash of the update's result, from a front end whose update is user code. It joins the lineage,
            which is the hash chain over committed steps.
        describe_update: Returns some of the values behind `update_hash`, so that an error can name one that differs.
        tensor_hashes: Short hashes of the tensors behind `update_hash`, for the same purpose. Empty without peers.
    """

    tasks: Callable[["StepPlan"], Iterator[Task]]

    # The kind of step
    number: int = 0
    is_inner: bool = False
    is_extra: bool = False
    is_idle: bool = False
    is_replay: bool = False
    is_redo: bool = False

    # Its outcome
    totals: Totals | None = None
    skipped: str = ""
    peer_metadata: Mapping[str, Any] = field(default_factory=dict)
    commit_fields: Mapping[str, Any] = field(default_factory=dict)

    # Hashes with which the groups check each other
    hashed_indices: Collection[int] = ()
    gradient_hashes: dict[int, int] = field(default_factory=dict)
    summaries: dict[int, Summary] = field(default_factory=dict)
    items_hash: str = ""
    update_hash: str = ""
    describe_update: Callable[[], dict[str, str]] = dict
    tensor_hashes: Mapping[str, str] = field(default_factory=dict)

    def __iter__(self) -> Iterator[Task]:
        return self.tasks(self)

    def redo(self, tasks: Iterator[Task]) -> Iterator[Task]:
        """Yield tasks that were computed before, with `is_redo` set."""
        self.is_redo = True
        yield from tasks
        self.is_redo = False


@dataclass(frozen=True)
class MicrobatchResult:
    """What one rank's forward and backward pass produced, besides the gradients in `p.grad`.

    Attributes:
        loss_sum: The loss, summed over the targets.
        num_targets: The number of targets that counted.
        data_hash: A hash of the samples.
        samples: The global indices of the microbatch's samples.
        started_at: When the pass began, on the `time.perf_counter` clock.
        gradient_factor: Converts `p.grad` to the gradient of `loss_sum * accumulator.scale`.
        side_values: Values that all groups receive with the all-reduce.
    """

    loss_sum: Tensor
    num_targets: int
    data_hash: int
    samples: range
    started_at: float
    gradient_factor: float = 1.0
    side_values: Mapping[str, Any] | None = None
