"""One optimizer step, as the engine hands it to a front end."""

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from outlast.engine.tasks import Task
from outlast.gradients.accumulator import Totals
from outlast.gradients.numerics.rounding import Summary


class StepAbandoned(Exception):
    """Raised between a step's tasks, to end them without `totals`, because this group has to stop."""


@dataclass
class StepPlan:
    """One optimizer step. Iterating over it yields this rank's tasks, and ends when the gradient is all-reduced.

    A peer's failure adds tasks during the iteration, and a change of the fixed-point range repeats them.

    Attributes:
        tasks: Generates the tasks, and fills in the other attributes.
        number: The step's number, from 1.
        is_inner: It is an inner step of semi-synchronous training: only this group's weights change.
        is_extra: It is an inner step that a user's schedulers and counters must not count; see `StepClock`.
        is_idle: It is an inner step without tasks, which only advances a user's schedulers and counters.
        is_replay: Other groups have committed it already. It has no tasks; only the update remains to be applied.
        is_redo: The current task was computed before, with another fixed-point range.
        totals: The all-reduced result. None if this group left the step to its peers.
        skipped: Why the update is skipped. Without `totals`: why a peer's state replaces this group's after the step.
        peer_metadata: The metadata of that state.
        commit_fields: Additional fields of the `commit` event.
        hashed_indices: Training microbatches whose gradient hash is needed, because another group rechecks them.
        gradient_hashes: Set by the front end, for those microbatches and for `RECHECK` tasks.
        summaries: Set along with `gradient_hashes`, to tell rounding from a fault if those differ.
        items_hash: Set by a front end that has divided items in this step: a hash of their results so far.
        update_hash: Set by a front end whose update is user code: a hash of the result, which joins the lineage.
        describe_update: Returns some of the values behind `update_hash`, so that an error can name one that differs.
        tensor_hashes: Short hashes of the tensors behind `update_hash`, for the same purpose. Empty without peers.
    """

    tasks: Callable[["StepPlan"], Iterator[Task]]
    number: int = 0
    is_inner: bool = False
    is_extra: bool = False
    is_idle: bool = False
    is_replay: bool = False
    is_redo: bool = False
    totals: Totals | None = None
    skipped: str = ""
    peer_metadata: Mapping[str, Any] = field(default_factory=dict)
    commit_fields: Mapping[str, Any] = field(default_factory=dict)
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
