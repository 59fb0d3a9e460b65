"""Summarizes a run's current state and metrics."""

import dataclasses
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from outlast.config.store_urls import training_location
from outlast.core.events import HEARTBEAT_S, SILENCE_S, describe_outage, kinds
from outlast.core.events.launch_ends import is_finished, last_failure
from outlast.core.events.resume_checks import describe_resumes
from outlast.core.events.skipped_updates import describe_skipped
from outlast.core.store.store_outage import SILENT_S
from outlast.errors import EXIT_OK
from outlast.launch.console.run_summary import TimeAccount
from outlast.launch.console.screen import round_status
from outlast.launch.console.throughput import ETA_COMMITS
from outlast.tools.dashboard.run_model import Event, RunState
from outlast.tools.dashboard.step_series import Column
from outlast.tools.dashboard.timeline import STATES, GroupTimeline
from outlast.utils.messages.formatting import format_duration, format_loss, pluralize

WINDOW_S = 20.0
"""The window for rates. It is short enough that a loss of groups is visible."""
MIN_WAITING_S = 3.0
"""The minimum time without a commit before a run is shown as waiting."""
MIN_WAITING_STEPS = 4.0
"""The same minimum, in typical step times. Both must have passed."""
OWN_LOOP_PAUSE_S = 600.0
"""A script with its own loops doesn't report its evaluations, so a shorter time without a commit is never a stall."""
DEAD_S = 120.0
"""A run without `alive` events is presumed dead after this long without events, and at least ten step times."""
LEFT_OUT_SILENT_S = 300.0
"""The same for a group that is left out and whose launcher is unknown. It appears in a quorum about once a minute."""

RUNNING_STATES = ("training", "waiting", "starting", "finishing", "stopping")
"""The states of a run that is still in progress."""


def display_end_time(run: RunState, now: float) -> float:
    """Return the end of the timeline: now if the run is in progress, or else the time of its last event."""
    if run_status(run, now)["state"] in RUNNING_STATES:
        return now
    if run.training < run.num_trainings:  # the launchers' later events concern other trainings
        return float(_recent_steps(run)[1].max(initial=0.0))
    return run.last_event_at


def run_status(run: RunState, now: float, run_dir: str | Path = "RUN") -> dict[str, Any]:
    """Return a run's status at a Unix time, as JSON-compatible data. `run_dir` appears in suggested commands."""
    steps, times = _recent_steps(run)
    step, step_at = (int(steps[-1]), float(times[-1])) if len(steps) else (0, 0.0)
    if run.stored_checkpoint and step:  # the last commit may be that of a group which was catching up
        step = max(step, run.stored_checkpoint["step"])
    step_s = _step_s(run, times, steps)

    all_lost = run.update_disruptions(now)
    # A store's events arrive late, so judge such a run as of the last one.
    judged_at = min(now, max(run.last_event_at, now - SILENCE_S)) if run.store else now
    state, reason = _state(run, judged_at, step, step_at, step_s, all_lost)
    if run.store and state in (*RUNNING_STATES, "silent") and now > run.downloaded_at + SILENCE_S:
        state = "unknown"
        reason = f"waiting for an answer from {run.store}"
    unreported_s = _unreported_s(run, state, step, now)  # before a stop request hides that the run is silent
    if run.stop_request and state in RUNNING_STATES:
        state = "stopping"
        reason = "the hosts haven't reported their exit yet"
    elif run.stop_request and state == "preempted":
        state = "stopped"
        reason = "no host is training"
    elif run.stop_request and state == "silent":
        state = "stopped"
    running = state in RUNNING_STATES
    summary = run.summary

    save = _checkpoint_status(run)
    unsaved = 0 if state == "finished" else max(0, step - _usable_step(save))

    tokens_s, steps_s = _rates(run, steps, times, step_s, judged_at if running else step_at)
    rate, rate_unit = summary.shape.measure(tokens_s, steps_s)
    last_commits = list(zip(times[-ETA_COMMITS:].tolist(), steps[-ETA_COMMITS:].tolist(), strict=True))
    has_steps_left = running and state != "finishing" and not 0 < summary.total_steps <= step
    left_s = summary.estimate_remaining_s(last_commits) if has_steps_left else None
    is_trained = state in ("finishing", "finished")  # perhaps before its planned step

    groups = group_states(run.timeline, judged_at) if running else {}
    members = _current_members(run, groups)
    left_out = _left_out_hosts(run, judged_at, step_s) if running else []
    is_fault_tolerant = "quorum" in run.newest
    max_groups = summary.shape.max_groups if is_fault_tolerant else 0
    account = _account_for_time(run, state, now)
    rounds = [commit for commit in run.rounds if commit["t"] > run.last_event_at - 10 * WINDOW_S]
    skipped = summary.skipped_updates.reasons(step)
    failure = last_failure(run.launchers.ends)
    location = "RUN" if run.store else training_location(run_dir, run.training)
    return {
        "state": state,
        "why": reason,
        "training": run.training,
        "trainings": run.num_trainings,
        "stalled_s": judged_at - step_at if state == "waiting" and step else None,
        "step": step,
        "step_age_s": max(0.0, now - step_at) if step else None,
        "steps": step if is_trained else summary.total_steps,
        "expected_steps": 0 if is_trained else summary.loops.expected_steps,
        "epoch": summary.loops.epoch,
        "epochs": summary.loops.epochs,
        **_loss_status(run, steps),
        "evaluation": run.evaluations.latest(step),
        "best": run.evaluations.best(step),
        **run.labels._asdict(),
        "tokens_s": _number(tokens_s),
        "rate": _number(rate),
        "rate_unit": rate_unit,
        "left_s": left_s,
        "groups": groups,
        "members": members,
        "max_groups": max_groups,
        "spares": _spares(run, min(step, run.steps.last), members, max_groups),
        "left_out": left_out,
        "hosts": _hosts(run),
        "live_hosts": sorted({*_live_hosts(run, members, now), *(each["host"] for each in left_out)})
        if running
        else [],
        "machine_hours": run.launchers.machine_seconds(run.last_event_at) / 3600 if run.launchers.launches else None,
        "lost_s": account.lost_s if is_fault_tolerant or account.lost_s else None,
        "num_skipped": len(skipped),
        "skipped": describe_skipped(skipped, step),
        "last_failure": dataclasses.asdict(failure) if failure else None,
        "stop": str(run.stop_request or ""),
        "time_spent": account.spent,
        "save": save,
        "at_risk": {"steps": unsaved, "seconds": unsaved * step_s, "unreported_s": unreported_s},
        "rounds": round_status(rounds) if rounds else None,
        "damaged": _describe_damage(run),
        "suspect": [suspect.describe(location) for suspect in summary.suspect_steps.suspects()],
        "lost_with_leader": summary.leader_losses.describe(),
        "resumes": describe_resumes(summary.resume_checks),
        "heard": run.last_event_at,
        "now": now,
    }


def describe_at_risk(at_risk: Mapping[str, Any]) -> str:
    """Describe the work that no checkpoint has yet, given that field of `run_status`, or return "" if there is none."""
    if not (at_risk["steps"] or at_risk["unreported_s"]):
        return ""
    text = f"{pluralize(at_risk['steps'], 'step')} ({format_duration(at_risk['seconds'])})"
    if at_risk["unreported_s"]:
        text += f" and up to {format_duration(at_risk['unreported_s'])} unreported"
    return text


def _account_for_time(run: RunState, state: str, now: float) -> TimeAccount:
    """Return where the run's time has gone, including the failures that no launcher has lived to report."""
    commits = run.steps.commits_around_changes(run.summary.interruptions.retried_steps)
    is_down = state in ("silent", "preempted")
    if commits:
        since = commits[-1].t
        is_down |= run.steps.is_repeating
        if state in ("waiting", "starting"):
            is_down |= any(d.t >= since and d.kind not in ("join", "leave") for d in run.disruptions)
            is_down |= any(end.t >= since for end in run.launchers.ends) or run.last_launch_at > since
    until = run.last_event_at if state in ("failed", "stopped", "unknown") else now
    return run.summary.account_for_time(commits, None if state == "finished" else until, is_down)


def _live_hosts(run: RunState, members: Sequence[str], now: float) -> list[str]:
    """Return the hosts of a run that is in progress, including those that are still starting."""
    hosts = _hosts(run)
    starting = {launch.host for launch in run.launchers.reporting(now)}
    return sorted(({hosts.get(name, "") for name in members} | starting) - {""})


def _left_out_hosts(run: RunState, now: float, step_s: float) -> list[dict[str, Any]]:
    """Return each host that has a live group which is left out, with the newest reason."""
    left_out = run.summary.left_out
    causes = sorted(left_out.causes.values(), key=lambda cause: cause["t"])
    newest = {c["host"]: c for c in causes if c["member"] in left_out and _is_alive(run, c, now, step_s)}
    return [{"host": host, "reason": newest[host]["reason"]} for host in sorted(newest)]


def _is_alive(run: RunState, cause: kinds.LeftOut, now: float, step_s: float) -> bool:
    """Return whether a group that was left out still runs. Its own events may be missing, and its launcher's too."""
    member = cause["member"]
    incarnation = run.timeline.incarnations.get(member.replace(":", "."))
    if incarnation and incarnation.ended_at < math.inf:
        return False
    if any(launch.host == cause["host"] for launch in run.launchers.launches.values()):
        launches = [launch for launch in run.launchers.unended if launch.host == cause["host"]]
        if not any(launch.was_running_at(now) for launch in launches):
            return False
        if incarnation:
            return True
    seen_at = max(cause["t"], run.visited_at.get(member, 0.0), incarnation.last_event_at if incarnation else 0.0)
    return now - seen_at < max(LEFT_OUT_SILENT_S, 10 * step_s)


def _recent_steps(run: RunState) -> tuple[Column, Column]:
    """Return the recent steps and their times, up to the step that was committed last."""
    steps = run.steps.between(max(1, run.steps.last - 10_000), run.steps.last)
    times = run.steps.times(steps)
    if not len(steps):
        return steps, times
    # After a resume from an older checkpoint, the later steps are lost until they are redone.
    count = np.flatnonzero(run.steps.column("t", steps) == times[-1])[-1] + 1
    return steps[:count], times[:count]


def _unreported_s(run: RunState, state: str, step: int, now: float) -> float:
    """Return for how long a run that is watched through its store may have trained since its last known event."""
    if (
        not (run.store and step)
        or step == run.summary.total_steps
        or state not in (*RUNNING_STATES, "silent", "unknown")
    ):
        return 0.0
    return HEARTBEAT_S if state == "silent" else max(0.0, now - run.last_event_at)


def _loss_status(run: RunState, steps: Column) -> dict[str, Any]:
    """Return the last loss of some steps as a number, unless JSON lacks that, and as text, with any warning."""
    steps = run.steps.with_loss(steps)
    if not len(steps):
        return {"loss": None, "loss_text": "", "loss_warning": ""}
    loss = float(run.steps.column("loss", steps)[-1])
    warning = ""
    if not math.isfinite(loss):
        first, _ = run.steps.nonfinite_spans(int(steps[-1]))[-1]
        warning = f"the loss has been NaN or infinite since step {first}"
    return {"loss": _number(loss), "loss_text": format_loss(loss), "loss_warning": warning}


def _describe_damage(run: RunState) -> str:
    """Return why some of the run's events couldn't be downloaded or read, or ""."""
    if run.download_error:
        return run.download_error
    others = f" (and {run.num_damaged - 1:,} more)" if run.num_damaged > 1 else ""
    return run.first_damage + others


def _number(value: float) -> float | None:
    return float(f"{value:.6g}") if math.isfinite(value) else None


def _step_s(run: RunState, times: Column, steps: Column) -> float:
    """Return the median duration of the recent steps in seconds, or 0 if that is unknown."""
    if len(times) < 2:
        return float(np.nansum(run.steps.column("seconds", steps)))
    return float(np.median(np.diff(times[-50:]) / np.diff(steps[-50:])))


def _rates(run: RunState, steps: Column, times: Column, step_s: float, until: float) -> tuple[float, float]:
    """Return the tokens and the steps per second in the `WINDOW_S` seconds before the Unix time `until`, or NaN."""
    recent = steps[times >= until - WINDOW_S]
    if len(recent) > 1:
        seconds = max(until - float(run.steps.times(recent)[0]), 1e-3)
        return float(np.nansum(run.steps.column("tokens", recent)[1:])) / seconds, (recent[-1] - recent[0]) / seconds
    if not step_s or len(steps) < 2:
        return math.nan, math.nan
    tokens_per_step = float(run.steps.column("tokens", steps)[-1] / (steps[-1] - steps[-2]))
    return tokens_per_step / step_s, 1 / step_s


def _current_members(run: RunState, groups: Mapping[str, str]) -> list[str]:
    """Return the names of the groups that take part now, given the result of `group_states`."""
    # As a launcher counts in a pool. A store may lack a member's events, and a lost host's groups stay gone.
    quorum = run.newest.get("quorum")
    taking_part = (name for name in quorum["members"] if name not in run.summary.left_out) if quorum else groups
    names = {name.partition(":")[0] for name in taking_part}
    return sorted(name for name in names if groups.get(name) not in ("gone", "paused"))


def _hosts(run: RunState) -> dict[str, str]:
    """Return the latest known host of each group, by the group's name."""
    members = run.newest.get("quorum", {}).get("members", ())
    current = {name.partition(":")[0]: host for name in members if (host := run.member_hosts.get(name))}
    return current | run.timeline.hosts()


def _spares(run: RunState, step: int, members: Sequence[str], max_groups: int) -> list[str]:
    """Return the members that had no work in a step, if there are more members than can get work."""
    if not 0 < max_groups < len(members):
        return []
    idle = [f"g{group}" for group in run.steps.idle_groups(step) if f"g{group}" in members]
    return idle[max_groups - len(members) :]


def group_states(lanes: GroupTimeline, now: float) -> dict[str, str]:
    """Return each group's current state, such as "training" or "paused", omitting groups that have left."""
    out: dict[str, str] = {}
    for group in lanes.groups():
        states = [state for state, _, end in lanes.spans(group, now) if end >= now]
        if states:
            out[f"g{group}"] = max(states, key=STATES.index)
    return out


def _state(run: RunState, now: float, step: int, step_at: float, step_s: float, all_lost: bool) -> tuple[str, str]:
    """Return the run's state as one word, such as "training", and an explanation, given its latest step and time."""
    if not run.last_event_at:
        return "starting", f"no events in {run.store or 'the run directory'} yet"
    if run.training < run.num_trainings:
        return "finished", ""
    is_reporting = bool(run.launchers.reporting(run.downloaded_at))
    is_marked = run.finished_step == step > 0 and not is_reporting  # a live launcher is about to report its end
    if is_finished(run.attempts, run.steps.last_commit_at, is_marked):
        return "finished", ""
    # A host that is rejected at once may report its end before the others report their next steps.
    if (end := run.end) and not (end.state == "failed" and is_reporting):
        if end.state == "preempted":
            return "preempted", "no host is training; to resume, launch the run again"
        return end.state, end.reason
    silent = now - run.last_event_at
    loops = run.summary.loops
    if run.is_locked:  # its launcher runs, and would end a hang
        silent = 0.0
    if 0 < run.summary.total_steps <= step or (loops.is_known and _has_left_loops(run, step_at)):
        reason = "all steps are trained, but no host has reported the end of the program"
        return "silent" if all_lost or silent > DEAD_S else "finishing", reason
    outage = run.newest.get("bucket")
    if outage and outage["why"] and silent < SILENT_S and run.steps.time_after(outage["t"]) == math.inf:
        return "waiting", describe_outage(outage)
    if all_lost:
        return "silent", "no host reports any more: all were lost, or can't reach the store"
    if silent > max(DEAD_S, 10 * step_s):
        return "silent", "no recent events: the run was killed, or all of its processes hang"
    states = set(group_states(run.timeline, now).values())
    if states == {"spare"}:
        return "waiting", "the groups of this host are left out, and other hosts make the steps"
    if not step or step_at < run.last_launch_at:
        return "starting", "the groups are starting up"
    commit_s = float(np.median(np.diff(times[-50:]))) if len(times := _recent_steps(run)[1]) > 1 else step_s
    usual_s = max(MIN_WAITING_S, MIN_WAITING_STEPS * commit_s)  # a round has many steps
    if loops.is_known and "training" in states:
        usual_s = max(usual_s, OWN_LOOP_PAUSE_S, 2 * loops.longest_step_s)
    if now - step_at < usual_s:
        return "training", ""
    return "waiting", _waiting_reason(run, now, step_at)


def _has_left_loops(run: RunState, step_at: float) -> bool:
    """Return whether a group of the latest launch has completed its training since the Unix time of the last step."""
    since = max(step_at, run.last_launch_at)
    return any(x.exit and x.exit.code == EXIT_OK and x.exit.t >= since for x in run.timeline.incarnations.values())


def _waiting_reason(run: RunState, now: float, since: float) -> str:
    """Explain why no step has been committed since the given time."""
    hosts = run.timeline.hosts()
    labels = {group: f"{host} ({group})" for group, host in hosts.items()} if len({*hosts.values()}) > 1 else {}
    groups = {labels.get(group, group): state for group, state in group_states(run.timeline, now).items()}
    missing = [f"{group} is {state}" for group, state in groups.items() if state in ("gone", "paused")]
    healing = [f"{group} is healing" for group, state in groups.items() if state == "healing"]
    for kind, field in (("retry", "cause"), ("plan", "reason")):
        event = run.newest.get(kind)
        if event and event["t"] > since and (kind == "retry" or not event["exchange"]):
            return ", ".join([str(event[field]), *missing, *healing])
    return ", ".join([*missing, *healing]) or "the groups are computing or waiting for communication"


def _checkpoint_status(run: RunState) -> dict[str, Any] | None:
    """Return the step and path of the newest checkpoint, in the store if there is one, and any later failures."""
    events = run.checkpoint_events
    if not (run.stored_checkpoint or events.keys() & {"save", "store", "fetch"}):
        return None
    done = [events[action] for action in events.keys() & ({"store", "fetch"} if run.has_store else {"save"})]
    newest = run.stored_checkpoint or max(done, key=lambda e: e["t"], default={"step": 0})
    saved = events.get("save", {})
    is_diverged = saved.get("step", 0) >= newest["step"] > saved.get("last_finite_step", math.inf)
    return {
        "step": newest["step"],
        "last_finite_step": saved["last_finite_step"] if is_diverged else None,
        "path": newest.get("path", ""),
        "failed": _failure(events, "fail", ("save",)),
        "store_failed": _failure(events, "store_fail", ("store", "store_recovered")),
    }


def _usable_step(save: Mapping[str, Any] | None) -> int:
    """Return the step of the newest checkpoint with finite weights, given the result of `_checkpoint_status`."""
    if not save:
        return 0
    return save["step"] if save["last_finite_step"] is None else save["last_finite_step"]


def _failure(events: Mapping[str, Event], action: str, successes: tuple[str, ...]) -> str:
    """Return why the checkpoint operation `action` last failed, or "" if it never did or has succeeded since."""
    failed = events.get(action)
    worked_at = max((events[success]["t"] for success in successes if success in events), default=0.0)
    return str(failed["why"]) if failed and failed["t"] > worked_at else ""
