"""Tells a run's launches from the groups that have run without a launcher, by the times of their events."""

import math

from outlast.core.events.launch_ends import Attempt, LaunchEnd
from outlast.errors import EXIT_OK
from outlast.tools.dashboard.launchers import Launchers
from outlast.tools.dashboard.timeline import GroupTimeline, IncarnationSpan


def unlaunched_groups(launchers: Launchers, timeline: GroupTimeline) -> list[IncarnationSpan]:
    """Return the incarnations that have begun while no launcher was running."""
    launches = launchers.launches.values()
    return [x for x in timeline.incarnations.values() if not any(launch.was_running_at(x.began) for launch in launches)]


def list_attempts(launchers: Launchers, timeline: GroupTimeline, is_last_step_stored: bool) -> list[Attempt]:
    """Return a run's attempts.

    Args:
        launchers: Its launchers.
        timeline: Its groups.
        is_last_step_stored: Whether its store has the last step's checkpoint. Without a launcher, nothing uploads a
            group's exit, so that checkpoint stands for it.
    """
    attempts = list[Attempt]()
    for launch in launchers.launches.values():
        starts = [x.ready_at for x in timeline.incarnations.values() if launch.was_running_at(x.began)]
        attempts.append(Attempt(launch.t, max(starts, default=-math.inf), launch.end))
    for group in unlaunched_groups(launchers, timeline):
        implied_exit = LaunchEnd(group.last_event_at, EXIT_OK, "finished") if is_last_step_stored else None
        attempts.append(Attempt(group.began, group.ready_at, group.exit or implied_exit))
    return attempts
