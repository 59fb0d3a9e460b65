"""The one rule by which a job falls to a group: the leader does it, and another group takes over if the leader is lost.

The rule is the same in a directory and in a store. Only the way to observe and claim a job differs. Imports no torch.
"""

from outlast.core.lifecycle import effects
from outlast.core.lifecycle.effects import Job, JobState, JobStatus, Stage

CHECKPOINT_HEAD_START_S = 2.0
LAST_CHECKPOINT = Job("the last checkpoint", CHECKPOINT_HEAD_START_S, poll_s=0.05)
"""Writing the last checkpoint into a run directory. The writer's staging directory shows who holds it."""
SCRIPT_IN_DIRECTORY = Job("the rest of the script in a run directory", head_start_s=10.0, poll_s=0.2)
"""Running the code after training, among the groups of a run directory. The leader has the open loggers."""
SCRIPT_IN_STORE = Job("the rest of the script in a pool", head_start_s=600.0, poll_s=1.0)
"""The same among the hosts of a pool. The leader's host has the newest outputs, but may still be uploading."""

MAX_STAGGER_S = 1.0
"""The longest random pause before a group takes over, so that the groups don't all do so at once."""
NOTICE_AFTER_S = 10.0
"""Time after which a group logs what it is waiting for."""


def may_claim(state: JobState, is_leader: bool, waited_s: float, head_start_s: float) -> bool:
    """Return whether a group that has waited for `waited_s` should claim a job in this state."""
    if state is JobState.OPEN:
        return is_leader or waited_s >= head_start_s
    return state is JobState.ABANDONED


def await_turn(job: Job, is_leader: bool, is_optional: bool = False) -> Stage[JobStatus]:
    """Wait until a job is done or this group has claimed it, or until a stop's time is up. Return its last status.

    Args:
        job: The job.
        is_leader: Whether this group is the first in line.
        is_optional: Whether a job that nobody has begun may be left to peers that keep the last step. It then counts
            as done.
    """
    began: effects.Clock = yield effects.ReadClock()
    clock = began
    must_pause = not is_leader
    has_logged = False
    while True:
        status: JobStatus = yield effects.Inspect(job)
        if status.state in (JobState.DONE, JobState.CLAIMED) or clock.is_out_of_time:
            return status
        waited_s = clock.now - began.now
        if not may_claim(status.state, is_leader, waited_s, job.head_start_s):
            if status.reason and waited_s > NOTICE_AFTER_S and not has_logged:
                has_logged = True
                yield effects.Log(f"after the last step: waiting: {status.reason}")
            yield effects.Sleep(job.poll_s)
        elif is_optional and status.state is JobState.OPEN and (yield effects.AskPeers()):
            return JobStatus(JobState.DONE)
        elif must_pause:
            must_pause = False
            yield effects.Sleep(MAX_STAGGER_S, is_random=True)
        else:
            must_pause = True  # if the claim fails, another group has made one at the same moment
            yield effects.Claim(job)
        clock = yield effects.ReadClock()
