"""The engine's two interchangeable parts: `Coordinator` assigns microbatches, `SyncStrategy` synchronizes groups."""

import math
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from torch import Tensor

from outlast.core.engine.step_plan import StepPlan
from outlast.core.gradients.exchange.interface import Exchange
from outlast.core.gradients.interface import Totals

if TYPE_CHECKING:
    from outlast.core.replication.protocol.leases import LeaseTable


FIRST_MICROBATCH = "computing its first microbatch"
"""The reason that a starting group passes to `Coordinator.busy`. The lighthouse sends this value to its peers."""


@dataclass(frozen=True)
class Workers:
    """The groups or ranks that divide an evaluation.

    Attributes:
        position: This one's index among them.
        count: Their number.
        are_ranks: Whether each rank works by itself. Otherwise a group's ranks compute each item together.
        bytes_per_s: The rate of the link between groups, or infinity if that is unknown.
    """

    position: int = 0
    count: int = 1
    are_ranks: bool = True
    bytes_per_s: float = math.inf


class Coordinator:
    """Decides which microbatches this group computes, and connects it to its peers.

    As a context manager it encloses the whole run, from before the resume until after the last checkpoint. The defaults
    are those of a group without peers.
    """

    is_leader = True
    """Whether this group writes the run's checkpoints and metrics."""
    awaits_verification = False
    """Whether a due checkpoint must wait until the other groups have verified the state."""
    hash_s = 0.0
    """Seconds that hashing the state for them adds to a checkpoint's pause."""
    final_leader: int | None = None
    """The number of the group that led the run's end, if this one has ended together with it."""
    num_groups = 1
    """The number of groups that take part in the current step."""
    num_exchanging_ranks: int
    """How many of this group's ranks communicate with peers: all, or only rank 0 if group sizes differ."""
    position = (0, 1)
    """This group's index among the groups that committed the current step, and the number of those groups."""

    @property
    def leadership(self) -> tuple[str, tuple[str, ...]]:
        """The name of the leading member, and the names of all that share the current step. Empty without peers."""
        return "", ()

    @property
    def writes_checkpoints(self) -> bool:
        """Whether this group is the leader, or writes the last checkpoint because the leader has another directory."""
        return self.is_leader

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        pass

    @abstractmethod
    def __iter__(self) -> Iterator[StepPlan]:
        """Yield steps until the run is finished or this process has to stop."""

    def report_update(self, plan: StepPlan) -> None:
        """Add `plan.update_hash` to the hash chain with which groups verify that they have the same history.

        Call this before the step's state is checkpointed.
        """

    def copy_leader_state(self, values: str) -> bool:
        """Replace the updated tensors by the leader's. Return False if that has failed, so that this group heals.

        It also fails if the groups differ in `values`, which describes the rest of the state.
        """
        return True

    def end_run(self) -> None:
        """End the run with the step that was just committed. All groups call this in the same step."""

    def will_heal(self) -> bool:
        """Return whether a peer's state is certain to replace this group's initial weights."""
        return False

    def has_live_peers(self) -> bool:
        """Return whether live groups hold the run's newest state. Call this on rank 0."""
        return False

    def lacks_main_values(self) -> bool:
        """Return whether this group's checkpoint would lack something of the main process, unlike the leader's.

        All ranks call this together.
        """
        return False

    def relies_on_peers(self) -> bool:
        """Return whether this group, after it has left the run on a stop signal, needn't save its state."""
        return False

    def is_serving_state(self) -> bool:
        """Return whether a peer still needs a copy of the state that this rank holds."""
        return False

    def on_store_outage(self) -> None:
        """Note that the last upload waits for a store that fails or doesn't answer."""

    def workers(self, are_ranks: bool) -> Workers:
        """Return the groups that have the current weights, or their ranks."""
        return Workers()

    def divide(
        self, name: str, count: int, results: dict[int, bytes], workers: Workers | None = None
    ) -> Generator[int | None]:
        """Yield the items of the current step that this group computes, and None from time to time while it waits.

        Args:
            name: Identifies the work within the step, on all groups. If it is empty, this group computes all items.
            count: The number of items.
            results: The caller stores each yielded item's result here. In the end it has those of all items.
            workers: If the items are a window of an evaluation, those who take them in turns. The others' results then
                appear in `results` as they arrive, at least on rank 0.
        """
        yield from range(count)

    def result_of_leader(self, name: str, own: bytes) -> bytes | None:
        """Return the `own` of the leader's rank 0, or None if it is lost. `name` identifies the call within the step.

        The result is empty if the leader has committed the step without such a call. Each rank calls this by itself,
        and waits for no other process than that one.
        """
        return own

    def exchange[T](self, work: Callable[[Exchange], T], microbatches: int) -> T | None:
        """Run `work`, which communicates with the groups of `position`, between two steps. Return None if that fails.

        `microbatches` is how many a peer may have to compute first, which sets the timeout.
        """
        return None

    def submit[T](self, work: Callable[[Exchange], T]) -> Future[T] | None:
        """Run a function that communicates with peers in the background. Return its future, or None without peers."""
        return None

    def busy(self, reason: str = "", timeout_s: float | None = None) -> AbstractContextManager[Any]:
        """Return a context manager for slow work that must not be mistaken for a hang.

        Peers wait for it. If a reason is given, they continue without this group after `timeout_s`.
        """
        return nullcontext()

    @property
    def wait_for_spare_s(self) -> float:
        """How long it pays to wait for an idle group's first microbatch, since leaving it behind wastes a step."""
        return 0.0

    @property
    def wait_for_joiner_s(self) -> float:
        """How long it pays to wait for this group's first microbatch, if the peers would wait for another heal."""
        return 0.0

    def watching_microbatch(self) -> AbstractContextManager[Any]:
        """Return a context manager that restarts this group if a microbatch outside the step's plan hangs."""
        return nullcontext()

    def metadata(self) -> dict[str, Any]:
        """Return the coordinator's state as JSON, for checkpoints and recovering peers."""
        return {}

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore the coordinator's state from a checkpoint's or a peer's metadata."""


class SyncStrategy:
    """How groups synchronize: gradients after every step, or weights after a round of inner steps.

    It maps the indices of tasks to the run's microbatches, and may add tensors and metadata to the training state. The
    optional hooks do nothing by default.
    """

    is_synchronous: bool
    """Whether all groups hold the same weights after every step."""
    shares_steps = False
    """Whether several groups may compute the microbatches of one step, which then must not depend on each other."""
    work: "LeaseTable | None" = None
    """The table of microbatches still to be assigned to groups. None if each step has a fixed set of them."""
    round = 0
    """The number of committed rounds."""
    leased: Mapping[int, int]
    """In a round, the run-wide microbatch number for each index that was assigned to this group."""
    step_shape: tuple[int, int]
    """The number of microbatches in a step and of samples in a microbatch, as events count them."""
    last_commit_samples: int
    """The number of samples that the last committed step or round trained on."""

    @property
    def has_ended_early(self) -> bool:
        """Whether the last commit ended the run early, because a group called `request_end`."""
        return False

    @property
    def has_unsent_updates(self) -> bool:
        """Whether this group has trained on microbatches that only further rounds add to the shared weights."""
        return False

    @abstractmethod
    def local_steps(self) -> Iterator[StepPlan]:
        """Yield one synchronous step, or the inner steps of one round, for a group that trains without peers."""

    @abstractmethod
    def microbatch_number(self, step: int, index: int) -> int:
        """Convert a microbatch's index within a step to its number within the whole run."""

    @abstractmethod
    def samples(self, step: int, index: int) -> tuple[range, range]:
        """Return the global indices of a microbatch's samples, and of this rank's share of them."""

    @abstractmethod
    def reduce(self, peers: Exchange | None, seal: int) -> Totals:
        """All-reduce this group's gradients or weight changes with its peers'. See `Accumulator.settle`."""

    def final_steps(self) -> Iterator[StepPlan]:
        """Yield the steps without microbatches that bring a user's loop up to the last step, after training is done."""
        return iter(())

    def request_end(self) -> None:
        """Ask all groups to end the run early. It does nothing in synchronous training, where each group decides."""

    def slot(self, index: int) -> int:
        """Return the position at which the gradient accumulator records the microbatch with this index."""
        return index

    def abort_reduce(self) -> None:
        """Prepare for another attempt after `reduce` has failed."""

    def discard(self) -> None:
        """Discard this group's training progress since the last committed step or round."""

    def outer_tensors(self) -> dict[str, Tensor]:
        """Return the outer weights and outer optimizer state, if any. They override model tensors of the same name."""
        return {}

    def use_shared_weights(self) -> AbstractContextManager[Any]:
        """Return a context manager in which the model has the weights that all groups share."""
        return nullcontext()

    def check_trained(self, names: list[str]) -> None:
        """Raise `UserError` if the strategy can't synchronize one of the parameters that are trained now."""

    def metadata(self) -> dict[str, Any]:
        """Return the strategy's non-tensor state as JSON, for checkpoints and recovering peers."""
        return {}

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore the strategy's non-tensor state from a checkpoint or a peer, after the tensors were loaded."""

    def on_resume(self) -> None:
        """Clear loaded state that applied only to the process that wrote the checkpoint, such as a stop request."""
