"""The requests for I/O that the end of a run yields, and their results. Imports no torch.

All ranks of a group get the same result for a request.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from outlast.core.lifecycle.commit_id import CommitId


@dataclass(frozen=True)
class Job:
    """Something that one group does for all.

    Attributes:
        name: Identifies the job.
        head_start_s: How long the other groups leave it to a leader that hasn't begun it, and isn't known to be lost.
        poll_s: The interval at which a waiting group looks at it.
    """

    name: str
    head_start_s: float
    poll_s: float


class JobState(Enum):
    """What a group has observed of a job."""

    OPEN = auto()
    """Nobody has begun it."""
    HELD = auto()
    """Another group is doing it, or its state can't be read now."""
    ABANDONED = auto()
    """The group that had begun it, or that was to begin it, is lost."""
    CLAIMED = auto()
    """This group has claimed it, or in a pool, a group on this host."""
    DONE = auto()
    """It is done, or no longer needed."""


@dataclass(frozen=True)
class JobStatus:
    """The result of `Inspect`.

    Attributes:
        state: The job's state.
        holder: In a pool, the group that has claimed it.
        has_next_training: Whether the group that ran the rest of the program has begun another training in it.
        reason: Why this group would wait, for the log.
    """

    state: JobState
    holder: int | None = None
    has_next_training: bool = False
    reason: str = ""


@dataclass(frozen=True)
class Clock:
    """The result of `ReadClock`: the monotonic time, and whether the grace period of a stop is over."""

    now: float
    is_out_of_time: bool = False


@dataclass(frozen=True)
class UploadStatus:
    """The result of `PollUpload`.

    Attributes:
        is_pending: Whether anything remains to be uploaded.
        is_sending: Whether a checkpoint's files are being sent.
        error: Why the last attempt failed, or "".
        has_given_up: Whether further attempts are pointless.
        is_foreign: Whether the store belongs to another run.
        stored: The checkpoints that the store was last seen to have.
    """

    is_pending: bool
    is_sending: bool = False
    error: str = ""
    has_given_up: bool = False
    is_foreign: bool = False
    stored: tuple[CommitId, ...] = ()


@dataclass(frozen=True)
class ReadClock:
    """Read the time. Result: `Clock`."""


@dataclass(frozen=True)
class Sleep:
    """Wait for `seconds`, or with `is_random` for a random part of them."""

    seconds: float
    is_random: bool = False


@dataclass(frozen=True)
class Log:
    """Print a line."""

    text: str


@dataclass(frozen=True)
class Inspect:
    """Look at a job. Result: `JobStatus`."""

    job: Job


@dataclass(frozen=True)
class Claim:
    """Try to claim a job. The next `Inspect` tells whether that has worked."""

    job: Job


@dataclass(frozen=True)
class AskPeers:
    """Find out whether other groups keep the last step, so that this group or launch needn't. Result: bool."""


@dataclass(frozen=True)
class AwaitWrite:
    """Wait for this group's running checkpoint write, if any, until a stop's time is up.

    Result: the `CommitId` of the newest checkpoint that the group knows to be on disk, or None if time ran out.
    """


@dataclass(frozen=True)
class StartWrite:
    """Start writing the checkpoint of the last step."""


@dataclass(frozen=True)
class StartUpload:
    """Upload the group's events now, and with `has_checkpoint` also the checkpoints that the store lacks."""

    has_checkpoint: bool


@dataclass(frozen=True)
class PollUpload:
    """Look at the upload. Result: `UploadStatus`."""


@dataclass(frozen=True)
class ReportOutage:
    """Tell the other groups not to wait for this one, because its store is unavailable."""


@dataclass(frozen=True)
class MarkDone:
    """Write the run directory's end marker. Result: whether this group was the first to do so."""


@dataclass(frozen=True)
class ListStore:
    """List the store's checkpoints. Result: the newest one's `CommitId`, or `NO_COMMIT` without one or an answer."""


@dataclass(frozen=True)
class CopyOutputs:
    """Copy the files that the program has written. Result: why that has failed, or "".

    Attributes:
        is_complete: Whether the program has run to its end.
    """

    is_complete: bool


@dataclass(frozen=True)
class Publish:
    """Mark the run as finished in the store. Result: why that has failed, or ""."""


Effect = (
    ReadClock
    | Sleep
    | Log
    | Inspect
    | Claim
    | AskPeers
    | AwaitWrite
    | StartWrite
    | StartUpload
    | PollUpload
    | ReportOutage
    | MarkDone
    | ListStore
    | CopyOutputs
    | Publish
)
type Stage[T] = Generator[Effect, Any, T]
"""A generator that yields effects, is sent their results, and returns a `T`."""


def drive[T](stage: Stage[T], perform: Callable[[Effect], Any]) -> T:
    """Run a stage to its end, with a function that performs each effect, and return the stage's result."""
    result = None
    while True:
        try:
            effect = stage.send(result)
        except StopIteration as end:
            return end.value
        result = perform(effect)
