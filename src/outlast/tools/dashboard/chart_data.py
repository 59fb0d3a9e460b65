"""Builds the dashboard's chart data for a range of steps, downsampled to screen resolution."""

import math
import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from outlast.audit.incident_causes import Disruption
from outlast.audit.records import Committed
from outlast.core.events.launch_ends import CLEAN_EXITS
from outlast.launch.console.throughput import STALL_FACTOR
from outlast.tools.alerts.rules import MAX_NONFINITE_STEPS
from outlast.tools.dashboard import timeline
from outlast.tools.dashboard.incidents import NEAR_S, SETTLED_S, TimedIncident, incidents_between
from outlast.tools.dashboard.run_model import DisruptionKey, RunFollower, RunState
from outlast.tools.dashboard.status import OWN_LOOP_PAUSE_S, display_end_time, run_status
from outlast.tools.dashboard.step_series import Column, downsample
from outlast.tools.plot import smooth
from outlast.utils.messages.formatting import format_loss

MAX_POINTS = 600
"""The maximum number of points in a curve."""
NUM_TIME_BINS = 400
"""The number of time bins in a group's lane of the timeline."""
MAX_INCIDENTS = 50
"""The maximum number of incidents listed with their cost. The newest ones in the displayed range are kept."""


@dataclass(frozen=True)
class StepRange:
    """The displayed range of steps, inclusive. A `last` of 0 means the newest step."""

    first: int = 0
    last: int = 0


def build_charts(state: RunState, step_range: StepRange, now: float) -> dict[str, Any]:
    """Return the data for the metric curves and the group timeline over a range of steps, as of Unix time `now`."""
    steps = state.steps.between(step_range.first, step_range.last or state.steps.last)
    return {
        "part": [step_range.first or 1, step_range.last or state.steps.last],
        "curves": build_curves(state, steps),
        "lanes": build_lanes(state, steps, step_range, display_end_time(state, now)),
        "prompts": sorted(state.prompts),
    }


class RunView:
    """Builds the responses to the browser's requests about one run."""

    def __init__(self, run: RunFollower) -> None:
        self.run = run
        self._settled: dict[DisruptionKey, list[TimedIncident]] = {}
        """A cache of the incidents whose cost is final, by the disruption that caused them."""
        self._num_incarnations = 0

    def full_update(self, step_range: StepRange) -> dict[str, Any]:
        """Return everything that the dashboard displays, as JSON-compatible data."""
        now = time.time()
        with self.run.lock:
            state = self.run.state
            out = {"name": self.run.run_dir.name, "version": self.run.version, "read": self.run.fraction_read}
            out |= build_charts(state, step_range, now) | {"now": self._status(now)}
            edges = out["lanes"]["edges"] or [0.0]
            # The edges are rounded, and a failed run's last one is the time of its failure.
            disruptions = [d for d in state.disruptions if edges[0] <= round(d.t, 3) <= edges[-1]]
            steps = state.steps
            newest = [(d, steps.time_before(d.t, 3), _recovered_at(state, d)) for d in disruptions[-MAX_INCIDENTS:]]
            others = [*_unexplained_stalls(state), *_nonfinite_losses(state, out["now"]["step"])]
            others = [each for each in others if edges[0] <= each["t"] <= edges[-1]]
            if self._num_incarnations != len(state.timeline.incarnations):  # another site's events may have arrived
                self._num_incarnations = len(state.timeline.incarnations)
                self._settled = {}
        incidents = sorted([*self._incidents(state, newest, now), *others], key=lambda incident: incident["t"])
        return out | {"troubles": len(disruptions) + len(others), "incidents": incidents[-MAX_INCIDENTS:]}

    def status_update(self) -> dict[str, Any]:
        """Return only the run's current status, without chart data, for when there are no new events."""
        with self.run.lock:
            return {"version": self.run.version, "now": self._status(time.time())}

    def _status(self, t: float) -> dict[str, Any]:
        out = run_status(self.run.state, t, self.run.run_dir)
        if save := out["save"]:
            save["path"] = save["path"].removeprefix(f"{self.run.run_dir}/")
        # The state depends on the latest events, so it is unknown until all files are loaded.
        return out if self.run.fraction_read >= 1 else out | {"state": "reading", "why": ""}

    def steps_between(self, since: float, until: float) -> tuple[int, int]:
        """Return the first and last step that were in progress between two Unix times."""
        with self.run.lock:
            state = self.run.state
            steps = state.steps.between(1, state.steps.last)
            if not len(steps):
                return 1, 1
            first, last = np.searchsorted(state.steps.times(steps), (since, until))
        return int(steps[min(first, len(steps) - 1)]), int(steps[min(last, len(steps) - 1)])

    def _incidents(
        self, state: RunState, disruptions: Sequence[tuple[Disruption, float, float]], now: float
    ) -> list[dict[str, Any]]:
        """Return the incident list for the dashboard: each given fault, join or leave with its cost, in time order.

        Args:
            state: The training in which they happened.
            disruptions: Each disruption, with a time a few steps before it, and the result of `_recovered_at`.
            now: The current Unix time.
        """
        found: list[dict[str, Any]] = []
        for d, before, after in disruptions:
            near = self._settled.get(key := (d.t, d.ended_at, d.group))
            if near is None:
                candidates = incidents_between(self.run.run_dir, before, min(now, after + SETTLED_S), d, state.training)
                near = [i for i in candidates if abs(i.t - d.t) < NEAR_S and i.incident.kind == d.kind]
                if now > after + 3 * SETTLED_S:  # other sites' events arrive late
                    self._settled[key] = near
            host = state.member_hosts.get(d.incarnation.name, "") if d.incarnation is not None else ""
            found += [asdict(i.incident) | {"t": i.t, "host": host, "error": _error_of(state, d)} for i in near]
        return found


def _error_of(state: RunState, disruption: Disruption) -> str:
    """Return the exception or the signal that has ended a disruption's process, or "" if that is unknown."""
    incarnation = state.timeline.incarnations.get(disruption.ended_member.replace(":", "."))
    if incarnation and incarnation.exit and incarnation.exit.code not in CLEAN_EXITS:
        return incarnation.exit.reason
    return state.deaths.get((disruption.group, disruption.t), "") if disruption.kind == "crash" else ""


def _recovered_at(state: RunState, disruption: Disruption) -> float:
    """Return when the step that a disruption has interrupted was committed, perhaps after a resume, or infinity."""
    last = disruption.incarnation.latest(Committed, disruption.t) if disruption.incarnation else None
    return state.steps.time_after(disruption.t, disruption.step or (last.step + 1 if last else 1))


def _unexplained_stalls(state: RunState) -> Iterator[dict[str, Any]]:
    """Yield an incident for each stall without a disruption or an evaluation, as when the only host was frozen."""
    causes = sorted([*state.evaluations.times, *(d.t for d in state.disruptions)])
    stalls = state.steps.stalls()
    if state.summary.loops.is_known:  # an evaluation looks like a stall there, but it is short or it recurs
        lengths = sorted(ended - began for _, began, ended in stalls)
        limit_s = max([OWN_LOOP_PAUSE_S, *(STALL_FACTOR * second_longest for second_longest in lengths[-2:-1])])
        stalls = [(step, began, ended) for step, began, ended in stalls if ended - began > limit_s]
    for step, began, ended in stalls:
        if bisect_left(causes, began) == bisect_left(causes, ended):
            yield {"kind": "stall", "group": None, "step": step, "t": began, "gap_s": ended - began}


def _nonfinite_losses(state: RunState, last_step: int) -> Iterator[dict[str, Any]]:
    """Yield an incident for each stretch of steps without a finite loss, if it is long or lasts until `last_step`."""
    for first, last in state.steps.nonfinite_spans(last_step):
        if last == last_step or last - first + 1 >= MAX_NONFINITE_STEPS:
            t = float(state.steps.column("t", np.array(first)))
            yield {"kind": "nonfinite", "group": None, "step": first, "t": t}


def build_curves(state: RunState, steps: Column, max_points: int = MAX_POINTS) -> dict[str, Any]:
    """Return the loss, validation loss, learning rate, throughput and gradient norm at the given steps."""
    tokens = state.steps.column("tokens", steps)
    seconds = state.steps.column("seconds", steps)
    loss = downsample(steps, state.steps.column("loss", steps), max_points, tokens)
    num_steps = np.diff(steps, prepend=steps[:1] - 1)  # a semi-synchronous round has several
    amounts, _ = state.summary.shape.measure(tokens, num_steps)
    first, last = (steps[0] - 1, steps[-1]) if len(steps) else (0, 0)
    loss_name = state.evaluations.loss_name
    losses = [(step, loss) for step, loss in state.evaluations.curve(loss_name, last) if step >= first]
    stride = max(1, math.ceil(len(losses) / max_points))
    norm_steps, norm_means, _, norm_maxima = downsample(steps, state.steps.column("grad_norm", steps), max_points)
    return {
        "loss": loss,
        "smooth": _smooth(loss[1]),
        "step_losses": [format_loss(each) for each in state.steps.column("loss", np.array(loss[0], int)).tolist()],
        "validation": [list(x) for x in zip(*losses[::-stride][::-1], strict=True)] or [[], []],
        "validation_name": loss_name,
        "lr": [*(lr := downsample(steps, state.steps.column("lr", steps), max_points)[:2]), lr[1]],
        "speed": _rate_curve(steps, tokens, seconds, max_points),
        "rate": _rate_curve(steps, amounts, seconds, max_points),  # in the unit of the status
        "grad_norm": [norm_steps, norm_maxima, _smooth(norm_means)],  # maxima, so that spikes stay visible
    }


def _rate_curve(steps: Column, amounts: Column, seconds: Column, max_points: int) -> list[list[float]]:
    """Return the steps, the amount per second, and its smoothed values, given each commit's amount and duration."""
    rates = np.where((amounts > 0) & (seconds > 0), amounts / np.maximum(seconds, 1e-9), math.nan)
    middles, means, _, _ = downsample(steps, rates, max_points, seconds)
    return [middles, means, _smooth(means)]


def _smooth(values: Sequence[float]) -> list[float]:
    return smooth(values, max(1, len(values) // 50))


def build_lanes(state: RunState, steps: Column, step_range: StepRange, last: float) -> dict[str, Any]:
    """Return the timeline chart's data: each host's state and share of the work over time.

    It covers the given steps, up to the Unix time `last`.
    """
    if not state.timeline.incarnations:
        return {"edges": [], "groups": {}}
    times = state.steps.times(steps)
    began = min(x.began for x in state.timeline.incarnations.values())
    begin = float(times[0]) if step_range.first > 1 and len(times) else began
    end = float(times[-1]) if step_range.last and step_range.last < state.steps.last and len(times) else last
    edges = np.linspace(begin, max(end, begin + 1), NUM_TIME_BINS + 1)
    group_shares = state.steps.shares(steps, edges)
    states = dict[str, list[int]]()
    shares = dict[str, Column]()
    for name, spans in state.timeline.rows(last).items():
        bins = {group: np.array(timeline.bin_states(each, edges.tolist())) for group, each in spans.items()}
        if np.any([*bins.values()]):
            states[name] = np.max([*bins.values()], axis=0).tolist()
            own = [share * (bins[group] > 0) for group, share in group_shares.items() if group in bins]
            shares[name] = sum(own, np.zeros(NUM_TIME_BINS))
    if not states:
        return {"edges": [], "groups": {}}
    timeline.mark_stragglers(states, shares, state.summary.shape.max_groups)
    is_training = (np.array([*states.values()]) == timeline.STATES.index("training")).any(axis=0)
    total = np.maximum(np.sum([*shares.values()], axis=0), 1.0)  # a group may move to another host within a bin
    shares = {name: np.where(is_training, share / total, math.nan) for name, share in shares.items()}
    return {
        "states": timeline.STATES,
        "edges": [round(t, 3) for t in edges.tolist()],
        "groups": {name: timeline.run_length_encode(bins) for name, bins in states.items()},
        "shares": {name: [None if s != s else round(float(s), 3) for s in share] for name, share in shares.items()},
    }
