"""The dashboard's model of a run, updated incrementally as events are written."""

import contextlib
import math
import threading
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast

from outlast.audit.incident_causes import Disruption
from outlast.audit.labels import Labels
from outlast.config.store_urls import training_location
from outlast.core.events import SCRIPT_TRAINER, SILENCE_S, is_silent, kinds, parse_events
from outlast.core.events.checks import (
    EventChecker,
    count_microbatches,
    describe_damage,
    group_number,
    mapping_of,
    read_field,
    string,
)
from outlast.core.events.launch_ends import Attempt, LaunchEnd, deciding_end
from outlast.core.run_dir.run_lock import find_lock_holders
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.stop_request import StopRequest, read_stop_request
from outlast.core.store.store_outage import is_store_failure
from outlast.errors import EXIT_STOPPED
from outlast.launch.console.run_summary import RunSummary
from outlast.launch.outputs.finished import read_finished_step
from outlast.tools.dashboard import other_sites
from outlast.tools.dashboard.attempts import list_attempts, unlaunched_groups
from outlast.tools.dashboard.evaluations import Evaluations
from outlast.tools.dashboard.event_reader import (
    EventChunkReader,
    count_trainings,
    peek_int,
    peek_kind,
    peek_string,
    peek_time,
)
from outlast.tools.dashboard.incidents import EventSummary
from outlast.tools.dashboard.launchers import Launchers
from outlast.tools.dashboard.step_series import MAX_STEPS, StepSeries
from outlast.tools.dashboard.timeline import GroupTimeline, IncarnationSpan

POLL_INTERVAL_S = 0.5
"""The interval at which the event files are polled."""
SKIPPED_MARKER = b'"skipped":"'
"""Occurs in the line of a `commit` event whose update was skipped."""
HOSTS_MARKER = b'"hosts":'
"""Occurs in the line of a `quorum` event whose members have changed."""
_TIMESTAMP_ONLY = frozenset((b"unit", b"digest", b"fragment", b"snapshot"))
"""Event kinds of which only the timestamp is used. They make up most of a run's events."""
_NEWEST_ONLY = frozenset((b"quorum", b"plan"))
"""Event kinds of which only the newest is used."""

Event = Mapping[str, Any]
DisruptionKey = tuple[float, float, int | None]
"""The Unix times at which a fault or membership change began and ended, and the affected group, if any."""


class RunState:
    """Everything that the dashboard shows about a run.

    Files may be added in any order, but each file's lines must be added in order.

    Args:
        store: The checkpoint store from which all events come, if the run is watched without its directory.
        training: The number of the program's training to which the events belong.
    """

    def __init__(self, store: str = "", training: int = 1) -> None:
        self.store = store
        self.training = training
        self.num_trainings = training
        """The number of trainings that the program has begun."""
        self.stored_checkpoint: Event | None = None
        """The newest checkpoint that a listing of that store shows. The event about its upload arrives later."""
        self.finished_step: int | None = None
        """The step at which that store marks the run as finished, with all of its outputs."""
        self.steps = StepSeries()
        self.timeline = GroupTimeline()
        self.summary = RunSummary()
        self.labels = Labels()
        """The labels of loss and throughput. Nothing is assumed before the first `start` event."""
        self.last_event_at = 0.0
        """The Unix time of the latest event."""
        self.evaluations = Evaluations()
        self.member_hosts: dict[str, str] = {}
        """The host of each member, according to itself or to a peer."""
        self.visited_at: dict[str, float] = {}
        """The Unix time of each member's last quorum that had other members than the one before."""
        self.prompts: dict[int, Mapping[str, str]] = {}
        """The completion of each prompt, by step."""
        self.checkpoint_events: dict[str, kinds.Checkpoint] = {}
        """The newest `checkpoint` event of each action. Upload failures are under `store_fail`."""
        self.launchers = Launchers()
        self.deaths: dict[tuple[int | None, float], str] = {}
        """The reason of each `died` event, by its group and its time."""
        self.stop_request: StopRequest | None = None
        """The stop that `outlast stop` has requested, while it is in force."""
        self.is_locked = False
        """Whether a process holds the run's directory, which shows that the run is alive even without events."""
        self.is_script = False
        """Whether a user's program has trained the run."""
        self.disruptions: list[Disruption] = []
        """The faults, joins and leaves as of the last call of `update_disruptions`, in time order."""
        self.newest: dict[str, Event] = {}
        """The newest event of each kind in `_NEWEST_ONLY`, and the newest `retry` and `bucket` events."""
        self.rounds: list[kinds.Round] = []
        """The most recent commits of a semi-synchronous run."""
        self.num_damaged = 0
        """The number of events that were skipped as damaged."""
        self.first_damage = ""
        self.download_error = ""
        """Why the events of other sites are out of date, if they are."""
        self.downloaded_at = time.time()
        """The Unix time at which they were last up to date."""
        self.store_used_at = -math.inf
        """The Unix time of the latest event that shows that the run has a checkpoint store."""
        self._alive_at = -math.inf
        self._checkpoints = CheckpointStore(training_location(store, training))
        self._disruption_events = EventSummary()
        self._checker = EventChecker()

    def add_lines(self, source: str, lines: list[bytes]) -> None:
        """Update the run's state with new lines from one process's event file."""
        last: dict[bytes, bytes] = {}
        for line in lines:
            kind = peek_kind(line)
            if kind in _TIMESTAMP_ONLY:
                continue
            self._disruption_events.add(source, kind, line)
            if kind == b"commit":
                self._add_commit(source, line)
            elif kind in _NEWEST_ONLY:
                last[kind] = line
                if kind == b"quorum" and HOSTS_MARKER in line:
                    self._add_hosts(line)
            elif event := self._parse(source, line):
                self._add_event(source, event, line)
        for line in last.values():
            if (event := self._parse(source, line)) and event["t"] >= self.newest.get(event["kind"], {"t": 0.0})["t"]:
                self.newest[event["kind"]] = event
        last_event_at = next((t for line in reversed(lines) if (t := peek_time(line)) == t), 0.0)
        self.last_event_at = max(self.last_event_at, last_event_at)
        if incarnation := self._incarnation(source, lines[0]):
            incarnation.last_event_at = max(incarnation.last_event_at, last_event_at)

    def update_disruptions(self, now: float) -> bool:
        """Update `disruptions` and the timeline by the audit's rules. Return whether all hosts are lost by `now`."""
        all_lost = is_silent(self._alive_at, self.last_event_at, self.downloaded_at if self.store else now)
        self.disruptions = self._disruption_events.disruptions(all_lost, bool(self.store))
        for incarnation in self.timeline.incarnations.values():
            incarnation.interruptions = []
        for d in self.disruptions:
            source = d.incarnation.name.replace(":", ".") if d.incarnation else ""
            if d.kind != "leave" and (incarnation := self.timeline.incarnations.get(source)):
                has_survived = d.kind == "stop" or d.ended_at < math.inf
                incarnation.interruptions.append(("paused" if has_survived else "gone", d.t, d.ended_at))
        for member, periods in self.summary.left_out.periods.items():
            if incarnation := self.timeline.incarnations.get(member.replace(":", ".")):
                incarnation.interruptions += [("spare", *period) for period in periods]
        return all_lost

    def _parse(self, source: str, line: bytes) -> kinds.Event | None:
        """Return the event in a line. If it is damaged, record that and return None."""
        events = parse_events([line], partial(self._count_damaged, source), self._check)
        return cast("kinds.Event | None", next(events, None))

    def _check(self, event: Event) -> None:
        self._checker.check(event)
        if event["kind"] == "commit" and event["step"] > MAX_STEPS:
            raise ValueError(f"commits step {event['step']}; the dashboard shows at most {MAX_STEPS:,} steps")

    def _count_damaged(self, source: str, problem: str) -> None:
        self.num_damaged += 1
        self.first_damage = self.first_damage or describe_damage(Path(f"{source}.jsonl"), problem)

    def _add_hosts(self, line: bytes) -> None:
        """Record the hosts in a `quorum` event, which names even those that never upload events of their own."""
        for event in parse_events([line]):
            with contextlib.suppress(ValueError):
                hosts = read_field(event, "hosts", mapping_of(string))
                self.member_hosts |= hosts
                self.visited_at |= {name: max(event["t"], self.visited_at.get(name, 0.0)) for name in hosts}

    def _incarnation(self, source: str, line: bytes) -> IncarnationSpan | None:
        """Return the incarnation that writes a file, or None for a launcher. A new one begins with `line`."""
        if known := self.timeline.incarnations.get(source):
            return known
        group = peek_int(line, b"group")
        began = peek_time(line)
        if group < 0 or not peek_string(line, b"life") or began != began:
            return None
        return self.timeline.incarnations.setdefault(source, IncarnationSpan(group, began, began))

    def _add_commit(self, source: str, line: bytes) -> None:
        """Record a `commit` event line. Most duplicate another group's, and are skipped without parsing their JSON."""
        incarnation = self._incarnation(source, line)
        step = peek_int(line, b"step")
        t = peek_time(line)
        attempt = hash(peek_string(line, b"key") or source)
        known = self.steps.is_known(step, attempt, t)
        is_ordinary = b'"round"' not in line and SKIPPED_MARKER not in line
        if known and incarnation and incarnation.training_since < math.inf and is_ordinary:
            return
        if not (event := self._parse(source, line)) or event["kind"] != "commit":
            return
        self.summary.skipped_updates.add(event)
        by = event.get("by") or {"": "0"}  # a run without fault tolerance has one unnamed member
        counts = {_group_of(name, event): count_microbatches(held) for name, held in by.items()}
        if not known:
            self.steps.put(event["step"], attempt, event["t"], event, counts)
            self.summary.phase_times.add(event)
            self.summary.loops.add(event)
        if incarnation and incarnation.group in counts:
            incarnation.training_since = min(incarnation.training_since, event["t"])
        if "round" in event:
            self.rounds = [*self.rounds[-63:], event]

    def _add_event(self, source: str, event: kinds.Event, line: bytes) -> None:
        """Record an event of a kind that is rare enough to be parsed every time."""
        self.summary.add(event)
        self._track_training(source, event, line)
        self._track_launches(source, event)

    def _track_training(self, source: str, event: kinds.Event, line: bytes) -> None:
        """Follow what the groups report about their training."""
        match event["kind"]:
            case "start":
                self._on_start(source, event, line)
            case "exit" if incarnation := self.timeline.incarnations.get(source):
                incarnation.exited_at = event["t"]
                code = event["code"] if type(event.get("code")) is int else EXIT_STOPPED
                incarnation.exit = LaunchEnd(event["t"], code, str(event.get("reason", "")))
            case "validation" | "evaluation":
                self.evaluations.add(event)
            case "prompts":
                self.prompts[event["step"]] = event["texts"]
            case "checkpoint":
                self._on_checkpoint(event)
            case "retry" | "bucket" as kind:
                self.newest[kind] = max(event, self.newest.get(kind, event), key=lambda e: e["t"])

    def _on_start(self, source: str, event: kinds.Start, line: bytes) -> None:
        """Adopt the run's labels from a new incarnation, and record its host."""
        self.is_script |= event.get("trainer") == SCRIPT_TRAINER
        self.labels = Labels.of(event.get("trainer", ""), event.get("trajectory", {}))
        if incarnation := self._incarnation(source, line):
            incarnation.ready_at = event["t"]
            incarnation.host = event.get("host", "")
            self.member_hosts[f"g{event['group']}:{event['life']}"] = incarnation.host

    def _on_checkpoint(self, event: kinds.Checkpoint) -> None:
        """Keep the newest event of each action, and note if it shows that the run has a store."""
        action = "store_fail" if is_store_failure(event) else event["action"]
        if event["t"] >= self.checkpoint_events.get(action, {"t": 0.0})["t"]:
            self.checkpoint_events[action] = event
        if action in ("store", "store_fail", "fetch"):
            self.store_used_at = max(self.store_used_at, event["t"])

    def _track_launches(self, source: str, event: kinds.Event) -> None:
        """Follow which launchers are running, and when they start and stop groups."""
        self.launchers.add(source, event)
        match event["kind"]:
            case "launch" if event.get("has_store"):
                self.store_used_at = max(self.store_used_at, event["t"])
            case "spawn":
                self.timeline.spawns.setdefault(event["group"], []).append(event["t"])
            case "died":
                self.deaths[event["group"], event["t"]] = event["reason"]
            case "stop":
                self.timeline.stops |= {member.replace(":", "."): event["t"] for member in event["members"]}
            case "alive":
                self._alive_at = max(self._alive_at, event["t"])

    def list_checkpoints(self) -> None:
        """Update `stored_checkpoint` and `finished_step` from the store. The driver's errors propagate."""
        steps = self._checkpoints.valid_steps()
        newest = max(steps, default=0)
        self.stored_checkpoint = {"step": newest, "path": self._checkpoints.checkpoint_url(newest)}
        if self.num_trainings == 1:  # otherwise the marker doesn't say which training it follows
            self.finished_step = read_finished_step(self._checkpoints.address, steps, self._checkpoints.rollbacks())

    def check_lock(self, run_dir: Path) -> None:
        """Update `is_locked`, if the run may be in an evaluation that it doesn't report."""
        is_quiet = self.summary.loops.is_known and time.time() > self.last_event_at + SILENCE_S
        with contextlib.suppress(OSError):  # the run is being deleted
            self.is_locked = is_quiet and bool(find_lock_holders(run_dir))

    @property
    def attempts(self) -> list[Attempt]:
        """The run's launches, and its groups that have run without a launcher."""
        stored_step = self.stored_checkpoint["step"] if self.stored_checkpoint else 0
        is_last_step_stored = 0 < self.summary.total_steps <= stored_step
        return list_attempts(self.launchers, self.timeline, is_last_step_stored)

    @property
    def end(self) -> LaunchEnd | None:
        """The end that decides the run's state, or None if an attempt is still running or there was none."""
        attempts = self.attempts
        # A host that vanished writes no end, but neither has it written anything since its successor began.
        latest = max(attempts, key=lambda attempt: attempt.launched_at, default=None)
        has_unended = self.unended_at > -math.inf
        if latest and has_unended and (not latest.end or self.timeline.has_survivor_after(latest.launched_at)):
            return None
        return deciding_end(attempts, self.steps.last_commit_at)

    @property
    def unended_at(self) -> float:
        """The Unix time of the last sign of life of a launcher, or of a group without one, that hasn't ended."""
        groups = [x for x in unlaunched_groups(self.launchers, self.timeline) if not x.exit]
        return max((each.last_event_at for each in (*self.launchers.unended, *groups)), default=-math.inf)

    @property
    def last_launch_at(self) -> float:
        """The Unix time at which the latest launcher started, or 0."""
        return latest.t if (latest := self.launchers.latest) else 0.0

    @property
    def has_store(self) -> bool:
        """Whether the latest launch uploads its checkpoints, so that those on its disk don't count as safe."""
        return bool(self.store) or self.store_used_at >= self.last_launch_at


def _group_of(name: str, commit: kinds.Committed) -> int:
    number = group_number(name)
    return commit["group"] if number is None else number


class RunFollower:
    """Follows a run's event files in background threads for the lifetime of the process.

    Args:
        run_dir: The run directory.
        store: See `RunState`.
        training: The number of one of the program's trainings. By default, `state` always describes the latest.
    """

    def __init__(self, run_dir: Path, store: str = "", training: int = 0) -> None:
        self.run_dir = run_dir
        self._training = training
        self.state = RunState(store, training or count_trainings(run_dir))
        self.lock = threading.Lock()
        """Held while `state` is read or updated."""
        self.version = time.time_ns() // 1000
        """Incremented after each update. A page that has outlived its server must not find its number in the next."""
        self._read_at = -math.inf
        """The monotonic time up to which all events have been read."""
        self.fraction_read = 0.0
        """The fraction of the existing events that has been loaded."""
        for target in (self._follow, self._download):
            threading.Thread(target=target, name=f"follow {run_dir.name}", daemon=True).start()

    def catch_up(self, timeout_s: float) -> None:
        """Wait until the events that have been written so far are read."""
        called_at = time.monotonic()
        while self._read_at < called_at and time.monotonic() < called_at + timeout_s:
            time.sleep(POLL_INTERVAL_S / 10)

    def _download(self) -> None:
        store = self.state.store
        while True:
            if store:
                error = other_sites.download_trainings(self.run_dir, store, self.state.training)
            else:  # several sites make only one training
                error = other_sites.download_new_events(self.run_dir)
            state = self._select_training()
            state.check_lock(self.run_dir)
            state.download_error = error
            state.downloaded_at = state.downloaded_at if error else time.time()
            with contextlib.suppress(Exception):  # each driver has its own types; the next download reports it
                if store and not error:
                    state.list_checkpoints()
                state.stop_request = read_stop_request(store or str(self.run_dir))
            time.sleep(other_sites.INTERVAL_S)

    def _select_training(self) -> RunState:
        """Return `state`, after replacing it if the program has begun its next training."""
        with self.lock:
            latest = count_trainings(self.run_dir)
            if not self._training and latest > self.state.training:
                self.state = RunState(self.state.store, latest)
                self.fraction_read = 0.0
            self.state.num_trainings = latest
            return self.state

    def _follow(self) -> None:
        while True:
            self._follow_training(self.state)

    def _follow_training(self, state: RunState) -> None:
        """Add new events to a state until it is replaced."""
        reader = EventChunkReader(self.run_dir, state.training)
        while self._select_training() is state:
            began_at = time.monotonic()
            if reader.has_lost_events():
                with self.lock:
                    self.state = RunState(state.store, self._training or count_trainings(self.run_dir))
                    self.fraction_read = 0.0
                return
            for source, lines, fraction in reader.read():
                with self.lock:
                    state.add_lines(source, lines)
                    self.version += 1
                    self.fraction_read = max(self.fraction_read, min(fraction, 0.999))
            if self.fraction_read < 1.0 and self.state is state:
                self.fraction_read = 1.0
                self.version += 1
            self._read_at = began_at
            time.sleep(POLL_INTERVAL_S)
