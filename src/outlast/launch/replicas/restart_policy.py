"""The restart policy: pure functions that decide what follows a process's exit, and give the reason."""

import builtins
import signal
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Literal

from outlast.core.lifecycle.ending import LaunchResult
from outlast.errors import EXIT_FAILED, EXIT_FAILED_AFTER_TRAINING, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED, EXIT_UNSAVED
from outlast.launch.console.traceback_dedup import ExceptionInfo

MAX_FAILURES = 6
"""A process is no longer restarted after this many consecutive failures at the same point."""
MAX_RESTARTS = 6
"""A launch fails once the whole run has had to restart this often since its newest checkpoint."""
FEW_COMMITS = 2
"""A restarted group that fails with the same exit code within this many steps counts as making no progress."""
FIRST_BACKOFF_S = 0.5
MAX_BACKOFF_S = 30.0
STEADY_S = 0.5
"""A lighthouse that ran for this many seconds counts as started: one that can't start exits within about 0.05 s."""
UNEXPLAINED_KILL = (
    "outlast didn't send that SIGKILL. If you didn't either, the host may have run out of memory: look for the "
    "kernel's OOM killer in `dmesg`"
)
_WRONG_PATH_ERRORS = (FileNotFoundError, FileExistsError, IsADirectoryError, NotADirectoryError)

Outcome = Literal["restart", "finished", "refused", "stopped", "given up", "unsaved"]


@dataclass(frozen=True)
class RestartDecision:
    """Whether and when to restart a process that has exited, and why."""

    outcome: Outcome
    reason: str
    restart_in_s: float | None = None
    """Seconds until the restart, or None if there is none."""


def describe_exit(code: int) -> str:
    """Return a description of an exit code. A negative code is a signal number."""
    if code >= 0:
        return f"exit code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"killed by signal {-code}"


PEER_GRACE_S = 2.0
"""Time that the other ranks of a group have to report their own errors after one rank has failed."""


def peer_grace_s(code: int) -> float | None:
    """Return how many seconds a group's other ranks get before being killed, after one rank has exited.

    None means that they are left to exit by themselves.

    Args:
        code: The rank's exit code. A negative code is a signal number.
    """
    if code < 0:
        return 0.0
    return None if code in (EXIT_OK, EXIT_STOPPED) else PEER_GRACE_S


def first_failure(exits: Sequence[tuple[int, int, str]]) -> tuple[int, int, str]:
    """Return the rank exit that most likely caused a group's failure.

    `exits` holds (rank, exit code, detail) tuples in order of exit. Rejections (exit code 2) take precedence, then
    signals. A rank that fails because it lost a peer doesn't know the cause, and its exit may be reported first.
    """
    rejected = [e for e in exits if e[1] == EXIT_REFUSED]
    signalled = [e for e in exits if e[1] < 0]
    failed = [e for e in exits if peer_grace_s(e[1]) is not None]
    return (rejected or signalled or failed or list(exits))[0]


def may_be_cured(raised: ExceptionInfo) -> bool:
    """Return whether an exception may come from the host or the network, so that a later attempt may not raise it."""
    if "." in raised.kind:  # a library's own class, as for a GPU's memory or an HTTP status
        return True
    kind = getattr(builtins, raised.kind, None)
    if kind is RuntimeError:  # PyTorch has no other class for most errors of devices and of loaders' workers
        return not raised.statement.startswith("raise ") or "-packages/" in raised.frames[-1]
    return isinstance(kind, type) and issubclass(kind, OSError | MemoryError) and kind not in _WRONG_PATH_ERRORS


@dataclass(frozen=True)
class Failure:
    """One failure of a group: its exit code, the step in progress, and the steps committed since it last started."""

    code: int
    step: int
    commits: int
    timed_out: bool = False
    """Whether the group was killed because a microbatch timed out. After the restart, that timeout is doubled."""
    raised: ExceptionInfo | None = None
    """The exception that has ended a script with its own loops, if any."""
    program: str | None = None
    """Identifies the program's code, if it has begun to train."""

    def repeats(self, earlier: "Failure") -> bool:
        """Return whether this is an earlier failure's exception again, without progress, and no attempt can cure it."""
        if not self.raised or self.step > earlier.step:
            return False
        return self.raised.has_same_cause(earlier.raised) and not may_be_cured(self.raised)


@dataclass(frozen=True)
class FailureStreak:
    """Counts a group's consecutive failures at the same point in training, to decide when to stop restarting it."""

    last: Failure | None = None
    count: int = 0
    where: str = ""
    """Where in training the failures happen, such as "at step 57"."""
    is_hopeless: bool = False
    """Whether the last failure `repeats` the one before."""

    def add(self, failure: Failure) -> "FailureStreak":
        """Return the streak with one more failure. A failure at a different point in training starts a new streak."""
        if failure.timed_out:  # the growing limit is the backoff, and a slow microbatch fits into it eventually
            return FailureStreak(failure, 1)
        last = self.last
        if last and last.program and failure.program and last.program != failure.program:  # it has been edited
            return FailureStreak(failure, 1)
        if last and failure.repeats(last):
            return FailureStreak(failure, self.count + 1, is_hopeless=True)
        same_code = self.last is not None and self.last.code == failure.code
        if last and failure.commits == last.commits == 0:
            where = "without a commit"
        elif last and same_code and last.step == failure.step:  # bad data, reached again from the same checkpoint
            where = f"at step {failure.step}"
        elif same_code and failure.commits <= FEW_COMMITS:  # a bad GPU, while the other groups keep training
            noun = "step" if failure.commits == 1 else "steps"
            where = f"{failure.commits} {noun} after starting"
        else:
            return FailureStreak(failure, 1)
        return FailureStreak(failure, self.count + 1, where)


def after_exit(code: int, streak: FailureStreak, *, chaos: bool = False) -> RestartDecision:
    """Decide whether and when to restart a group that has exited.

    Args:
        code: The exit code. A negative code is a signal number.
        streak: The group's consecutive failures, including this one.
        chaos: Whether fault injection killed the group, which doesn't count as a failure.
    """
    if code == EXIT_FAILED_AFTER_TRAINING:
        return RestartDecision("finished", "the run is finished; the script failed after its training loop")
    if code == EXIT_OK:
        return RestartDecision("finished", "finished")
    if code == EXIT_REFUSED:
        return RestartDecision("refused", "rejected (exit code 2): a restart won't help; see its log")
    if code == EXIT_STOPPED:
        return RestartDecision("stopped", "stopped as asked")
    if code == EXIT_UNSAVED:
        return RestartDecision("unsaved", "cannot write checkpoints (exit code 3), so it isn't restarted; see its log")
    reason = describe_exit(code)
    if chaos:
        return RestartDecision("restart", f"{reason} on purpose", 0.0)
    if streak.is_hopeless:
        advice = "correct the script, and repeat the command to continue from the newest checkpoint"
        return RestartDecision("given up", f"{reason}; giving up after the same exception at the same place: {advice}")
    if streak.count >= MAX_FAILURES:
        return RestartDecision(
            "given up", f"{reason}; giving up after {streak.count} consecutive failures {streak.where}"
        )
    if streak.count > 1:
        reason += f"; {streak.count} consecutive failures {streak.where} (giving up at {MAX_FAILURES})"
    return RestartDecision("restart", reason, backoff_s(streak.count))


def backoff_s(count: int) -> float:
    """Return the restart delay in seconds: 0 after the first failure, then 0.5, doubling up to 30."""
    return 0.0 if count <= 1 else min(MAX_BACKOFF_S, FIRST_BACKOFF_S * 2 ** (count - 2))


@dataclass(frozen=True)
class ServiceFailures:
    """Counts the failures of the lighthouse or the fork server between which no step was committed.

    Neither its uptime nor its readiness shows that such a process works, because it may fail at its first request.
    """

    count: int = 0
    commits: int = 0
    """The number of commits that the launch had seen at the last failure."""

    def add(self, commits: int) -> "ServiceFailures":
        """Return the count with one more failure, given the number of commits so far."""
        return ServiceFailures(self.count + 1 if commits == self.commits else 1, commits)


def after_service_exit(code: int, count: int, *, chaos: bool = False) -> RestartDecision:
    """Decide whether and when to restart the lighthouse or the fork server.

    Args:
        code: The exit code. A negative code is a signal number.
        count: See `ServiceFailures`.
        chaos: Whether fault injection killed the process.
    """
    return after_exit(code, FailureStreak(None, count, "without a commit"), chaos=chaos)


def end_of_run(outcomes: Iterable[Outcome], last_error: str = "") -> LaunchResult | None:
    """Return the launcher's exit code and reason, or None if any group will continue.

    Args:
        outcomes: Each group's outcome.
        last_error: The error with which a group has failed last, if it is known.
    """
    outcomes = list(outcomes)
    is_single = len(outcomes) == 1
    logs = "its log" if len(outcomes) == 1 else "the groups' logs"
    seen = set(outcomes)
    if "restart" in seen:
        return None
    if "finished" in seen:
        return LaunchResult(EXIT_OK, "finished")
    if "unsaved" in seen:
        return LaunchResult(EXIT_UNSAVED, f"a checkpoint couldn't be written or uploaded; see {logs}")
    if "given up" in seen:
        subject = "the group keeps failing" if is_single else "no group is left after repeated failures"
        return LaunchResult(EXIT_FAILED, f"{subject}: {last_error}" if last_error else f"{subject}; see {logs}")
    if "stopped" in seen:
        return LaunchResult(EXIT_STOPPED, "the group was stopped" if is_single else "all groups were stopped")
    reason = "the group was rejected; see its log" if is_single else "all groups were rejected; see their logs"
    return LaunchResult(EXIT_REFUSED, reason)


def check_restarts(count: int, checkpoint_step: int, last_error: str) -> LaunchResult | None:
    """Return a failed launch result if a run has restarted too often from one checkpoint, or else None.

    Args:
        count: The failures that no group has survived since that checkpoint, in all launches.
        checkpoint_step: Its step, or 0 if the run has no checkpoint.
        last_error: The error of the last of those failures, if it is known.
    """
    if count < MAX_RESTARTS:
        return None
    since = f"since its checkpoint of step {checkpoint_step}" if checkpoint_step else "before its first checkpoint"
    cause = f": {last_error}" if last_error else "; see the groups' logs"
    return LaunchResult(EXIT_FAILED, f"giving up, because the whole run has failed {count} times {since}{cause}")


def check_enough_groups(outcomes: Mapping[str, Outcome], min_groups: int, num_others: int) -> LaunchResult | None:
    """Return a failed launch result if the remaining groups would wait for one that has failed for good, or else None.

    Args:
        outcomes: The outcome of each group of the run's only launcher, by name.
        min_groups: `fault_tolerance.min_replica_size`.
        num_others: The number of groups that were started by hand.
    """
    remaining = [*outcomes.values()].count("restart") + num_others
    causes = {
        "refused": (EXIT_REFUSED, "was rejected"),
        "unsaved": (EXIT_UNSAVED, "cannot write checkpoints"),
        "given up": (EXIT_FAILED, "keeps failing"),
    }
    failed = next((name for name, outcome in outcomes.items() if outcome in causes), None)
    if failed is None or remaining >= min_groups:
        return None
    code, cause = causes[outcomes[failed]]
    return LaunchResult(
        code,
        f"{failed} {cause}, which leaves {remaining} of the {min_groups} groups that "
        "fault_tolerance.min_replica_size requires; see its log",
    )


def check_common_error(raised: Sequence[ExceptionInfo | None]) -> LaunchResult | None:
    """Return a failed launch result if all groups raised the same exception before the first step, or else None.

    Restarting them wouldn't help.

    Args:
        raised: For each group, the exception that ended its last incarnation, if any.
    """
    if not raised or not raised[0] or not all(map(raised[0].has_same_cause, raised)):
        return None
    subject = "all groups failed with the same error" if len(raised) > 1 else "the group failed"
    return LaunchResult(EXIT_FAILED, f"{subject} before the first step: {raised[0].text}")


def check_weights_lost(committed: int, newest_checkpoint: int | None, done: bool, run_dir: str) -> LaunchResult | None:
    """Return a failed launch result if no checkpoint can restore an unfinished run's progress, or else None.

    Call this when no live group holds the trained weights.

    Args:
        committed: The highest committed step, or 0.
        newest_checkpoint: The step of the newest complete checkpoint, or None.
        done: Whether the run has completed its last step.
        run_dir: The run directory, for the message.
    """
    if committed == 0 or newest_checkpoint is not None or done:
        return None
    steps = f"steps 1-{committed} were" if committed > 1 else "step 1 was"
    return LaunchResult(
        EXIT_REFUSED,
        f"{steps} committed, but the weights are lost: no live group holds them and {run_dir}/checkpoints has no "
        "complete checkpoint; start over in another --run-dir, with checkpoint.enable and a checkpoint.interval that "
        "you can afford to lose",
    )


def free_numbers(count: int, left: Iterable[int], total: int) -> list[int]:
    """Choose group numbers for joining groups, reusing those of departed groups first because a number selects GPUs.

    Args:
        count: How many numbers are needed.
        left: Numbers of the groups that have left.
        total: The first number that has never been used.
    """
    return [*sorted(left), *range(total, total + count)][:count]


def check_can_leave(
    leaving: AbstractSet[int], present: AbstractSet[int], holders: AbstractSet[int], min_groups: int
) -> str | None:
    """Return the reason why training couldn't continue without the leaving groups, or None if they may leave.

    Args:
        leaving: The groups that want to leave.
        present: All groups in the job.
        holders: The groups that hold trained weights. Empty before the first commit.
        min_groups: `fault_tolerance.min_replica_size`.
    """
    remaining = present - leaving
    if not remaining:
        reason = "no group would remain, and the run would stop"
    elif len(remaining) < min_groups:
        reason = (
            f"too few groups: {len(remaining)} would remain, and training waits for {min_groups} "
            "(fault_tolerance.min_replica_size)"
        )
    elif holders and not holders - leaving:
        reason = "no other group has the weights yet: wait until another group has healed"
    else:
        return None
    return f"{reason}; add --force to leave anyway"
