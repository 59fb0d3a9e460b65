"""The launcher's console: output lines, and a status line computed from the event files."""

import math
import re
import socket
import sys
import textwrap
import time
from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import Any, Protocol

from rich.console import Console
from rich.live import Live
from rich.text import Text

from outlast.core.events import kinds
from outlast.core.events.checks import group_number
from outlast.core.events.left_out import is_about_writer
from outlast.core.lifecycle.commit_id import NO_COMMIT, CommitId
from outlast.core.store.store_outage import StoreOutage
from outlast.errors import EXIT_OK
from outlast.launch.console.host_changes import HostChanges
from outlast.launch.console.loop_progress import format_epoch, format_steps
from outlast.launch.console.lost_time import StepCommit, is_routine_retry, members_of
from outlast.launch.console.run_summary import RunSummary, TimeAccount
from outlast.launch.console.throughput import ETA_COMMITS, format_groups, format_hosts, format_rate
from outlast.utils.messages.formatting import format_duration, format_loss
from outlast.utils.messages.plain_text import single_line

PLAIN_INTERVAL_S = 10.0
"""The shortest interval between status lines when stdout is not a terminal."""
MAX_PLAIN_INTERVAL_S = 300.0
"""The longest. In between, it is a quarter of the time for which nothing has happened but steps."""
IDLE_S = 2.0
"""Time without progress after which a worker's progress bar is appended to the status line."""
WINDOW_S = 20.0
"""Length of the window over which rates are averaged. It is short so that the loss of a group is visible."""
INCIDENT_S = 60.0
"""How long the status line shows the latest incident."""
FIRST_MICROBATCH_WARNING_S = 20.0
"""How long the others train without a silent group that hasn't completed a microbatch, before a warning names it."""


class StatusSource(Protocol):
    """Interface of an object that supplies the status line shown in the terminal."""

    def line(self, now: float) -> str:
        """Return the status line at Unix time `now`."""
        ...

    def mark(self) -> str:
        """Return a key of the current status. Without a terminal, the status is printed only when this key changes."""
        ...

    def condition(self) -> str:
        """Return a key that steps don't change. When anything else does, status lines become frequent again."""
        ...


class Progress:
    """A run's progress for the launcher's status line, built from the events since the launch started.

    Args:
        log: Prints a line.
        log_host_change: Prints one about a host that has come or gone.
    """

    def __init__(
        self, log: Callable[[str], None] = lambda _: None, log_host_change: Callable[[str], None] = lambda _: None
    ) -> None:
        self._log = log
        self._log_host_change = log_host_change
        self.step = 0
        """The highest committed step of the run."""
        self.committed_step = 0
        """The highest step committed during this launch, or 0."""
        self.previous_launch_step = 0
        """The highest step that was committed before the launch, and not rolled back since."""
        self.stored = NO_COMMIT
        """The newest checkpoint that was uploaded to the remote store or fetched from it during this launch."""
        self.store = ""
        """The store that received it, which a script may have chosen itself."""
        self.has_finished = False
        """Whether a group has reported that it has come to the end of the run."""
        self.summary = RunSummary()
        self.loss: float | None = None
        self.groups: set[int] = set()
        """Groups that should be training."""
        self.incarnations: dict[int, str] = {}
        """Incarnation id of each group that is ready to train."""
        self.training: set[int] = set()
        """Groups that are running and have the current weights. A restarted group is included once it has healed."""
        self._past_first_microbatch: set[str] = set()
        """Incarnations that have completed a microbatch or a step, or have left the training loop."""
        self._left_behind_t: dict[str | None, float] = {}
        """For the other incarnations, the time of a peer's first commit since their own last event."""
        self.reloading = set[str]()
        """Incarnations that exit only to load what the previous leader has left in a checkpoint."""
        self.holders: dict[int, str] = {}
        """Incarnation id of each group that holds trained weights."""
        self.committed = Counter[str]()
        """Number of steps committed by each incarnation."""
        self.reached: dict[str, int] = {}
        """Current step of each incarnation."""
        self.last_commits: dict[str, CommitId] = {}
        """The same, with the round if the incarnation has committed that itself."""
        self.programs: dict[str, str | None] = {}
        """The id of each incarnation's `ProgramRecord`, which an edit changes."""
        self._quorum: Collection[str] = ()
        """The names in the latest quorum."""
        self._hosts: dict[int | None, str] = {}
        """The name of each group's host, as far as it is known."""
        self._commits: list[StepCommit] = []
        """The first commit of each step, as far as `Interruptions.lost_time` needs it."""
        self.first_step = 0
        """The lowest step committed during this launch, or 0."""
        self._outage = StoreOutage()
        self._lineages: dict[str, str | None] = {}
        """The lineage of each incarnation's last commit."""
        self._digests: dict[str, tuple[int, str | None, str]] = {}
        """The step, the lineage and the value of each incarnation's last digest."""
        self.incident = ""
        self.incident_t = 0.0
        self._members_t = 0.0
        self._local_groups: set[int] = set()
        """Every group that this launcher has ever run."""
        self._host_changes = HostChanges(self._local_groups)
        self.is_left_out = False
        """Whether this launcher's groups were left out when they last reported."""
        self._last_event_t = 0.0
        self._recent: deque[tuple[float, int, int]] = deque(maxlen=10_000)
        self._step_times: deque[tuple[float, int]] = deque(maxlen=ETA_COMMITS)
        """The time and the step of the last commits, however old they are."""
        self._rounds: deque[kinds.Round] = deque(maxlen=10_000)
        """Recent commit events in semi-synchronous mode."""

    @property
    def steps(self) -> int:
        """The run's number of steps, or 0 if that is unknown."""
        return self.summary.total_steps

    @property
    def members(self) -> set[int]:
        """Groups in the latest quorum, including those on other hosts, but not those that are left out."""
        names = (name for name in self._quorum if name not in self.summary.left_out)
        return {number for number in map(group_number, names) if number is not None}

    @property
    def has_other_hosts(self) -> bool:
        """Whether the groups of another launcher train too, as far as is known."""
        return self.is_left_out or bool(self.members - self._local_groups)

    @property
    def _left_out(self) -> set[int]:
        """This launcher's running groups that are left out."""
        return {g for g, x in self.incarnations.items() if g in self.groups and f"g{g}:{x}" in self.summary.left_out}

    def for_next_training(self) -> "Progress":
        """Return an empty progress with the same groups, for the program's next training."""
        new = Progress(self._log, self._log_host_change)
        new.groups = self.groups
        new._local_groups |= self._local_groups
        new.store = self.store
        return new

    def add(self, event: kinds.Event) -> None:
        """Update the progress with an event."""
        self.summary.add(event)
        self._outage.observe(event)
        self._track_first_microbatch(event)
        self._track_training(event)
        self._track_groups(event)
        if incident := _describe_incident(event):
            self.incident = incident
            self.incident_t = event["t"]
        self._last_event_t = max(self._last_event_t, event["t"])
        for line in self._host_changes.add(event):
            if not 0 < self.steps <= self.step:  # after the last step, every host leaves
                self._log_host_change(line)
                self.incident = ""  # the line says it better than the cause of a retry

    def _track_first_microbatch(self, event: kinds.Event) -> None:
        """Note that an event's writer is alive, and whether it has got past its first microbatch."""
        self._left_behind_t.pop(event.get("life"), None)
        match event["kind"]:
            case "unit" | "commit" | "exit":
                self._past_first_microbatch.add(event["life"])

    def _track_training(self, event: kinds.Event) -> None:
        """Follow how far the groups have trained, and what they have saved."""
        match event["kind"]:
            case "start":
                self._on_start(event)
            case "commit":
                self._on_commit(event)
            case "heal":
                self._on_heal(event)
            case "checkpoint":
                self._on_checkpoint(event)
            case "digest":
                self._digests[event["life"]] = event["step"], self._lineages.get(event["life"]), event["sha256"]
            case "exit":
                self.has_finished |= event.get("code") == EXIT_OK
            case "handover" if not event["is_lost"]:
                self.reloading.add(event["life"])
            case "undo":
                self._roll_back(event["step"])

    def _track_groups(self, event: kinds.Event) -> None:
        """Follow which groups take part in the run."""
        match event["kind"]:
            case "quorum":
                self._on_quorum(event)
            case "launch":
                first = event.get("first", 0)
                self.groups = set(range(first, first + event["groups"]))
                self._local_groups |= self.groups
            case "join":
                self.groups |= {*event["groups"]}
                self._local_groups |= self.groups
            case "leave":
                self.groups -= {*event["groups"]}
            case "left_out" | "taken_back" if is_about_writer(event) and event["group"] in self._local_groups:
                self.is_left_out = event["kind"] == "left_out"
            case "died":
                self.incarnations.pop(event["group"], None)
                self.holders.pop(event["group"], None)
                self.training.discard(event["group"])

    def _on_start(self, event: kinds.Start) -> None:
        """Register a new incarnation. It counts as training only if it starts at the run's current step."""
        group, incarnation = self._record_position(event)
        self.incarnations[group] = incarnation
        self._hosts[group] = event.get("host", "")
        self.programs[incarnation] = event.get("program")
        self.step = max(self.step, event["step"])
        if event["step"] > 0:
            self.holders[group] = incarnation
        if event["step"] == self.step:
            self.training.add(group)

    def _on_commit(self, event: kinds.Commit | kinds.Round) -> None:
        """Count a group's commit, which also shows that the group has the current weights."""
        group, incarnation = self._record_position(event)
        self.committed[incarnation] += 1
        self.is_left_out &= group not in self._local_groups or bool(self._left_out)  # a restart isn't taken back
        self._lineages[incarnation] = event.get("lineage")
        self._add_commit(event)
        if "round" in event:
            self._rounds.append(event)
        self.holders[group] = incarnation
        self.training.add(group)

    def _on_heal(self, event: kinds.Heal) -> None:
        """Count a healed group as training."""
        group, incarnation = self._record_position(event)
        self.step = max(self.step, event["step"])
        self.holders[group] = incarnation
        self.training.add(group)

    def _record_position(self, event: kinds.Start | kinds.Committed | kinds.Heal) -> tuple[int, str]:
        """Record the step at which an event shows its incarnation. Return the group and the incarnation."""
        group = event["group"]
        incarnation = event["life"]
        self.reached[incarnation] = event["step"]
        self.last_commits[incarnation] = CommitId.of(event)
        return group, incarnation

    def _on_quorum(self, event: kinds.Quorum) -> None:
        """Record a quorum's hosts, and adopt its members unless a later quorum is known."""
        self._hosts |= {group_number(name): host for name, host in event.get("hosts", {}).items()}
        if event["t"] >= self._members_t:
            self._members_t = event["t"]
            self._quorum = event["members"]

    def _on_checkpoint(self, event: kinds.Checkpoint) -> None:
        """Track the newest checkpoint in the remote store, and that store's address."""
        if event["action"] in ("store", "fetch"):
            self.stored = max(self.stored, CommitId.of(event))  # older checkpoints follow the newest
        if event["action"] == "store":
            if not self.store:
                self._log(f"uploaded this launch's first checkpoint, of step {event['step']}, to {event['path']}")
            store = event["path"].rpartition("/checkpoints/")[0]
            self.store = re.sub(r"/trainings/\d+$", "", store)

    def _roll_back(self, step: int) -> None:
        """Forget the progress after `step`."""
        self._digests.clear()
        self.stored = min(self.stored, CommitId(step))
        self.step = min(self.step, step)
        self.previous_launch_step = min(self.previous_launch_step, step)
        self._recent.clear()
        self._step_times.clear()

    def _add_commit(self, event: kinds.Commit | kinds.Round) -> None:
        self.first_step = min(self.first_step or event["step"], event["step"])
        if event["step"] > self.committed_step:
            self.committed_step = event["step"]
            self._keep_commit(StepCommit(event["step"], event["t"], members_of(event)))
        if event["step"] > self.step or not self._recent:  # every group reports the step; count it once
            self.step = max(self.step, event["step"])
            self.loss = event["loss"] if isinstance(event["loss"], float) else self.loss
            self._recent.append((event["t"], event["step"], event["tokens"]))
            self._step_times.append((event["t"], event["step"]))
            for group, incarnation in self._late_starters().items():
                if event["t"] > self._left_behind_t.setdefault(incarnation, event["t"]) + FIRST_MICROBATCH_WARNING_S:
                    self._left_behind_t[incarnation] = math.inf
                    self._log(
                        f"warning: g{group} hasn't completed its first microbatch, and the others train without it; "
                        f"unless it is loading, compiling or healing, restart it with `outlast kill RUN g{group}`"
                    )

    def _keep_commit(self, commit: StepCommit) -> None:
        """Append a commit to `_commits`, in place of the previous one if nothing has happened around that."""
        if len(self._commits) >= 2:
            older, previous = self._commits[-2:]
            is_retried = not self.summary.interruptions.retried_steps.isdisjoint((previous.step, commit.step))
            if older.members == previous.members == commit.members and not is_retried:
                self._commits.pop()
        self._commits.append(commit)

    @property
    def time_account(self) -> TimeAccount:
        """Where the time has gone since the launch started."""
        is_over = self.has_finished or self.is_left_out
        return self.summary.account_for_time(self._commits, None if is_over else self._last_event_t)

    @property
    def disagreement(self) -> str:
        """How the digests of the highest step differ between groups that have committed it together, or ""."""
        first = dict[str, str]()
        for step, lineage, digest in self._digests.values():
            if step == self.step and lineage and first.setdefault(lineage, digest) != digest:
                return f"their digests of step {step} are {first[lineage][:16]} and {digest[:16]}"
        return ""

    def _work_at_risk(self, now: float) -> str:
        """Return what losing this host would lose because uploads fail, or ""."""
        self._outage.close_if_over(now)
        if self._outage.began is None or self.step <= self.stored.step:
            return ""
        steps = f"steps {self.stored.step + 1}-{self.step}" if self.stored.step else f"the steps up to {self.step}"
        return f"uploads have failed for {format_duration(now - self._outage.began)}: {steps} are at risk"

    def _late_starters(self) -> dict[int, str]:
        """Return the incarnation of each of this launcher's groups that is left behind in its first microbatch."""
        expected = self.groups - self._left_out
        return {g: x for g, x in self.incarnations.items() if g in expected and self.is_in_first_microbatch(x)}

    def is_past_loop(self, incarnation: str) -> bool:
        """Return whether a process runs a user's program, and has reached the last step of a finished run."""
        return not self.summary.shape.counts_tokens and self.reached.get(incarnation) == self.step

    def is_in_first_microbatch(self, incarnation: str) -> bool:
        """Return whether a group's process is behind the run, and hasn't completed a microbatch since it started."""
        is_behind = self.reached.get(incarnation, self.step) < self.step
        return is_behind and incarnation not in self._past_first_microbatch

    def rates(self, now: float) -> tuple[float, float]:
        """Return tokens and steps per second over the `WINDOW_S` seconds before Unix time `now`."""
        while len(self._recent) > 2 and self._recent[1][0] < now - WINDOW_S:
            self._recent.popleft()
        if len(self._recent) < 2:
            return 0.0, 0.0
        seconds = max(now - self._recent[0][0], 1e-3)
        return sum(c[2] for c in list(self._recent)[1:]) / seconds, (self._recent[-1][1] - self._recent[0][1]) / seconds

    def rounds(self, now: float) -> str:
        """Return the semi-synchronous status: the round, the bytes sent per group, and the compute utilization."""
        while len(self._rounds) > 1 and self._rounds[0]["t"] < now - WINDOW_S:
            self._rounds.popleft()
        if not self._rounds:
            return ""
        status = round_status(self._rounds)
        position = f"round {status['round']} (fragment {status['fragment']})"
        return f"{position}  sent {status['sent_bytes'] / 1e6:.2f} MB per group  computing {status['computing']:.0%}"

    def line(self, now: float) -> str:
        """Return the status line at Unix time `now`."""
        tokens_s, steps_s = self.rates(now)
        remaining_s = self.summary.estimate_remaining_s([*self._step_times])
        loops = self.summary.loops
        steps = format_steps(self.step, self.steps, loops.expected_steps)
        parts = [
            f"step {steps}" if self.reached else "starting: loading code, model and data",
            f"epoch {format_epoch(loops.epoch, loops.epochs)}" if loops.epoch else "",
            self.rounds(now),
            f"loss {format_loss(self.loss)}" if self.loss is not None else "",
            format_rate(*self.summary.shape.measure(tokens_s, steps_s)),
            self._format_groups() if self.reached or self.members else "",
            self._format_left_out(),
            f"ETA {format_duration(remaining_s)}" if remaining_s is not None else "",
            self._work_at_risk(now),
            f"last: {self.incident}" if self.incident and now < self.incident_t + INCIDENT_S else "",
            self._format_hosts(),
        ]
        return "  ".join(p for p in parts if p)

    def mark(self) -> str:
        """Return a key that changes with the step, the number of groups and the latest incident."""
        return f"{self.step} {self.condition()}"

    def condition(self) -> str:
        """Return a key that changes with the number of groups, the latest incident and an outage of the store."""
        return f"{self._format_groups()} {self._format_left_out()} {self.incident} {self._outage.began}"

    def _format_groups(self) -> str:
        """Return the number of training groups, and the expected number if all belong to this launcher."""
        if self.members <= self._local_groups:
            training = (self.training & self.groups) - self._left_out - self._late_starters().keys()
            # A quorum lacks a paused or hung group. After the last step, it also lacks those that have left the loop.
            if self.members and not 0 < self.steps <= self.step:
                training &= self.members
            return format_groups(len(training), self.summary.shape.max_groups, len(self.groups))
        return format_groups(len(self.members), self.summary.shape.max_groups)

    def _format_left_out(self) -> str:
        names = ", ".join(f"g{group}" for group in sorted(self._left_out))
        return f"left out: {names}" if names else ""

    def _format_hosts(self) -> str:
        """Name the hosts of the latest quorum, unless the launcher's own host is the only one."""
        hosts = {self._hosts.get(group, "") for group in self.members}
        return "" if hosts == {socket.gethostname()} else format_hosts(hosts)


def round_status(commits: Collection[kinds.Round]) -> dict[str, Any]:
    """Return the latest of some rounds, the mean bytes sent per group and round, and the compute utilization."""
    last = max(commits, key=lambda c: c["t"])
    seconds = max(sum(c["seconds"] for c in commits), 1e-3)
    return {
        "round": last["round"],
        "fragment": last["fragment"],
        "sent_bytes": sum(c.get("sent_bytes", 0) for c in commits) / len(commits),
        "computing": min(sum(c.get("steps_seconds", 0) for c in commits) / seconds, 1.0),
    }


def _describe_incident(event: kinds.Event) -> str:
    match event["kind"]:
        case "died" if event["code"]:
            return f"g{event['group']} {event['reason']}"
        case "lighthouse" if event["action"] == "died":
            return "lighthouse died"
        case "heal" if not event.get("following"):
            return f"g{event['group']} healed in {event['seconds']:.1f} s"
        case "retry" if not is_routine_retry(event):
            cause = textwrap.shorten(event["cause"].split(". ")[0], 80, placeholder=" …")
            return f"step {event['step']} retried: {cause}"
        case "join" | "leave":
            names = ", ".join(f"g{n}" for n in event["groups"])
            return f"{names} {'joined' if event['kind'] == 'join' else 'leaving'}"
        case "chaos" if event["action"] in ("stop", "continue"):
            return f"{event['target']} {'paused' if event['action'] == 'stop' else 'resumed'}"
    return ""


class Screen:
    """Prints output lines and the status: as a live last line on a terminal, otherwise as periodic plain lines."""

    def __init__(self) -> None:
        self._live: Live | None = None
        self._shown_at = time.monotonic()
        self._shown = self._mark = ""
        self._changed_at = self._printed_at = self._quiet_since = self._shown_at
        self._condition = ""
        if sys.stdout.isatty():
            # No auto-refresh thread, because the launcher spawns subprocesses while the display is live.
            self._live = Live(console=Console(highlight=False), auto_refresh=False, transient=True)
            self._live.start()

    def print_line(self, text: str) -> None:
        """Print one line of output to the console."""
        if self._live:
            self._live.console.print(text, markup=False, emoji=False, soft_wrap=True)
        else:
            print(text, flush=True)

    def show(self, progress: StatusSource, bar: str = "") -> None:
        """Display the run's status line, unless it was displayed too recently.

        Args:
            progress: Source of the status line.
            bar: A worker's progress bar. It is shown only while training makes no progress, such as during data
                loading.
        """
        now = time.monotonic()
        if now - self._shown_at < (0.2 if self._live else PLAIN_INTERVAL_S):
            return
        self._shown_at = now
        line = progress.line(time.time())
        mark = progress.mark()
        if mark != self._mark:
            self._mark = mark
            self._changed_at = now
        if bar and now - self._changed_at > IDLE_S:
            line = f"{line}  {bar}"
            mark = f"{mark} {bar}"
        line = single_line(line)  # it quotes errors
        if self._live:
            if line != self._shown:
                self._shown = line
                self._live.start()  # again, after `hide_status`
                self._live.update(Text(line, overflow="ellipsis", no_wrap=True), refresh=True)
        elif mark != self._shown and self._is_line_due(progress.condition(), now):
            self._shown = mark  # print only when something has changed
            self._printed_at = now
            self.print_line(line)

    def hide_status(self) -> None:
        """Remove the live status line until the next call of `show`, because a debugger has the terminal."""
        if self._live:
            self._shown = ""
            self._live.stop()

    def _is_line_due(self, condition: str, now: float) -> bool:
        if condition != self._condition:
            self._condition = condition
            self._quiet_since = now
        return now - self._printed_at >= min((now - self._quiet_since) / 4, MAX_PLAIN_INTERVAL_S)

    def close(self) -> None:
        """Remove the live status line."""
        if self._live:
            self._live.stop()
            self._live = None
