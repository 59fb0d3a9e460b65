"""What a front end provides to the engine: its training state, and the shape of its work."""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from torch import Tensor

from outlast.config.skipped_batches import SkippedBatches
from outlast.core.checkpoint.manager import StateSnapshot
from outlast.core.checkpoint.state_dict import StoredState
from outlast.core.gradients.interface import Accumulator, Totals


@dataclass(frozen=True)
class WorkSpec:
    """The properties of a workload that are fixed for a run.

    Attributes:
        microbatches: Per optimizer step.
        microbatch_samples: Samples per microbatch, over all ranks that share it.
        is_user_program: User code owns the loop and the update. Groups then compare the result of every update.
        checkpoint_interval: Steps between checkpoints.
        digest_every: Steps between digests of the state. 0: only at the end.
        sample_shares: The number of ranks that divide a microbatch's samples, each with a pass of its own.
        skipped_batches: The global batches that the run leaves out.
        uses_bfloat16: Whether the groups' numerics must also match in bfloat16.
        validation_microbatches: Forward-only microbatches that groups share in the steps that validate.
        validation_interval: Steps between those.
        recheck_after_heal: Whether a group that has loaded its state must reproduce a peer's microbatch.
        keeps_position: Whether the position in the data is saved by itself, rather than following from the step.
    """

    microbatches: int
    microbatch_samples: int
    is_user_program: bool
    checkpoint_interval: int
    digest_every: int
    sample_shares: int = 1
    skipped_batches: SkippedBatches = field(default_factory=SkippedBatches)
    uses_bfloat16: bool = False
    validation_microbatches: int = 0
    validation_interval: int = 1
    recheck_after_heal: bool = False
    keeps_position: bool = False


class TrainState(Protocol):
    """Interface through which the engine saves, loads and hashes a model and its optimizer.

    All ranks of a group call each method together.
    """

    def tensors(self) -> dict[str, Tensor]:
        """Return the live tensors that training changes, by name."""
        ...

    def replicated_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that are bitwise identical on all groups in synchronous mode."""
        ...

    def export(self, *, for_checkpoint: bool = False) -> StateSnapshot:
        """Return all tensors, and the metadata that `load` needs in order to rebuild them."""
        ...

    def load(self, stored: StoredState) -> None:
        """Load a checkpoint or a peer's export, which may hold tensors that don't exist here yet."""
        ...

    def metadata(self) -> dict[str, Any]:
        """Return the non-tensor training state as JSON. It is saved in checkpoints and sent to recovering peers."""
        ...

    def replay_metadata(self) -> dict[str, Any]:
        """Return extra JSON state for a group that catches up by replaying this group's update."""
        ...

    def load_metadata(self, metadata: Mapping[str, Any]) -> None:
        """Restore the non-tensor training state, after `load` or after replaying a peer's update."""
        ...

    def fingerprint(self) -> dict[str, Any]:
        """Return the settings, data hashes and versions that determine the weights. Peers and resumes must match."""
        ...

    def digest(self) -> str:
        """Return a hash of the weights and optimizer state, over all ranks of the group."""
        ...


class BatchSummary(NamedTuple):
    """What a group needs to know of a batch that it doesn't compute.

    Attributes:
        size: The number of elements in its tensors, and at least 1. It is 0 for a microbatch without a batch.
        num_targets: The number of its targets, if they were counted.
    """

    size: int = 0
    num_targets: int | None = None


class Batches(Protocol):
    """What the groups need in order to balance a step's batches. `StepBatches` implements and describes it."""

    is_indexed: bool
    has_fixed_shards: bool
    count_targets: Callable[[Any], int | None] | None

    def assign(self, slots: Sequence[int], for_summaries: bool = False) -> None: ...
    def summarize(self, slot: int) -> BatchSummary: ...
    def receive(self, summaries: Sequence[BatchSummary]) -> None: ...
    def size_of(self, slot: int) -> int: ...


class MainProcess:
    """What only a program's main process has, which the leader plays. The defaults are for a program without any."""

    def report(self) -> Mapping[str, Any] | None:
        """Return JSON for a quorum about the values that only the leader changes, and the files that only it has.

        The leader's own has the key "leader".
        """
        return None

    def receive(self, reports: Sequence[Mapping[str, Any]], has_peers: bool) -> None:
        """Take the `report` of the groups that have this commit. `has_peers` counts lagging ones too."""

    def value_names(self) -> Sequence[str]:
        """Return the names of the values that only the leader is known to change."""
        return ()

    @property
    def is_informed(self) -> bool:
        """Whether this group has led the last commit, has the leader's report of it, or has loaded its checkpoint."""
        return False

    @property
    def lacks(self) -> str:
        """The values and files that the leader's last report has named, and that this follower can't get."""
        return ""

    @property
    def unreported(self) -> str:
        """The values that the leader may have changed in the last commit, until this follower has its report."""
        return ""

    @property
    def lacks_values(self) -> bool:
        """Whether there are values among those."""
        return False

    @property
    def is_irreplaceable(self) -> bool:
        """Whether this group leads, and has anything that its peers lack."""
        return False


class Workload:
    """Interface through which the engine calls back into a `Trainer` or a custom training loop.

    The optional hooks do nothing by default.
    """

    spec: WorkSpec
    warms_up = False
    """Whether `warm_up` computes a microbatch, so that the first timed one is as fast as later ones."""
    has_independent_microbatches = True
    """Whether microbatches are required to depend only on their number and the weights, so that any may run first."""
    warms_up_when_idle = False
    """Whether a group without work may compute a step's first microbatch as a trial.

    It has then started its loader's workers and passed its checks by the time that it gets a piece of a share.
    """
    main_process = MainProcess()
    batches: Batches | None = None
    """The batches of the current synchronous step, if the front end has declared them."""

    @property
    @abstractmethod
    def accumulator(self) -> Accumulator:
        """The gradient accumulator of the current step."""

    @abstractmethod
    def learning_rate(self, step: int) -> float | None:
        """Return a step's learning rate, or None if groups don't share one."""

    @abstractmethod
    def on_round(self, metrics: dict[str, float], totals: Totals, seconds: float) -> None:
        """Report a committed round of semi-synchronous training, and call `Engine.after_commit`."""

    @abstractmethod
    def recheck_rate(self) -> float:
        """Return the fraction of microbatches that a second group computes too, to detect silent data corruption."""

    def prefetch(self, indices: Sequence[int]) -> None:
        """Start loading the microbatches that are computed next."""

    def warm_up(self, step: int) -> None:
        """Compute and discard a microbatch of a step, so that peers don't wait for compilation later."""

    def probe(self) -> str:
        """Return the hash of a test computation, which groups compare to verify that their numerics match.

        An empty string means that there is nothing to compare.
        """
        return ""

    def validation_fingerprint(self) -> str:
        """Describe the validation data and schedule, on which all groups must agree."""
        return "none"

    def tracked_summary(self) -> Mapping[str, Any] | None:
        """Return JSON about the values outside the digest, if the groups compare them after the last commit."""
        return None

    def compare_tracked(self, summaries: Sequence[Mapping[str, Any]]) -> None:
        """Compare the groups' results of `tracked_summary`, beginning with the leader's."""

    def on_replayed_round(self) -> None:
        """Handle a round of semi-synchronous training that the peers have committed without this group."""

    def on_early_end(self) -> None:
        """Handle an early end of the run: the step that was just committed or loaded is now the last."""

    def before_reduce(self) -> None:
        """Handle the end of a step's forward and backward passes, just before the gradients are all-reduced."""

    def has_committed_state(self) -> bool:
        """Return whether a checkpoint would still hold the last commit, although the next step has begun."""
        return False

    def around_checkpoint(self, is_last: bool) -> AbstractContextManager[Any]:
        """Return a context manager that the engine enters after each commit, around starting any checkpoint."""
        return nullcontext()

    def on_checkpoint_saved(self) -> None:
        """Handle a checkpoint that this group has written. It is called on rank 0."""

    def timed(self, phase: str) -> AbstractContextManager[Any]:
        """Return a context manager that attributes the enclosed time to a phase in the metrics."""
        return nullcontext()

    def restart_clock(self) -> None:
        """Exclude the time so far from throughput metrics."""
