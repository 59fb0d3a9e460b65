"""The rules that turn events and elapsed time into alerts. Does no I/O and reads no clock."""

import math
from collections.abc import Iterator
from dataclasses import dataclass

from outlast.config.store_urls import training_location
from outlast.core.events import describe_exclusion, describe_outage, kinds, known_steps
from outlast.core.events.left_out import is_about_writer
from outlast.core.events.skipped_updates import SkippedUpdates, are_most_skipped, describe_skipped
from outlast.core.events.suspect_steps import SuspectTracker
from outlast.core.store.store_outage import SETTLE_S, StoreOutage, is_store_failure
from outlast.errors import EXIT_FAILED_AFTER_TRAINING, EXIT_HALTED, EXIT_OK, EXIT_STOPPED
from outlast.launch.console.loop_progress import LoopProgress
from outlast.utils.messages.formatting import format_duration

MAX_NONFINITE_STEPS = 5
"""The number of consecutive non-finite losses that triggers an alert. An isolated one only skips an update."""
MAX_MISSED_CHECKPOINTS = 3
"""The number of checkpoint intervals without a checkpoint that triggers an alert."""
_EXITS_WITHOUT_RESTART = (EXIT_OK, EXIT_STOPPED, EXIT_FAILED_AFTER_TRAINING)
_CAUSES_WITHIN_TRAINING = ("unsaved", "incomplete", "loss", "suspect", "excluded")
"""The problems that are identified by a step or a round, which each of a program's trainings counts anew."""


@dataclass(frozen=True)
class Alert:
    """A notification about a run.

    Attributes:
        cause: A machine-readable category: `stalled`, `given up`, `unsaved`, `incomplete`, `store`, `loss`, `wrong`,
            `suspect`, `excluded`, `left out`, `bucket`, `failed` or `finished`.
        text: A one-line description.
        needs_you: Whether the run needs attention. False if it has recovered or finished.
        key: Identifies the alert within the run, and is equal in the launches on all hosts.
    """

    cause: str
    text: str
    needs_you: bool
    key: str

    @property
    def spans_launches(self) -> bool:
        """Whether a launcher that starts later gives this problem the same `key`, and so must not alert again.

        No other problem gets that key. This holds only for outages of the remote checkpoint store.
        """
        return self.cause == "store"


class AlertRules:
    """Turns a run's events into alerts: one when a problem begins, and one when it is resolved.

    Args:
        no_step_s: The time without a committed step after which the run counts as stalled.
        save_every: The checkpoint interval in steps, or 0 if unknown.
        now: The Unix time at which the launch started.
        run_dir: The run directory, for the commands that alerts suggest.
    """

    def __init__(self, no_step_s: float, save_every: int, now: float, run_dir: str = "RUN") -> None:
        self._no_step_s = no_step_s
        self._save_every = save_every
        self._run_dir = run_dir
        self._suspect_steps: dict[str, SuspectTracker] = {}
        """By the directory of each training."""
        self._committed_at = now
        self._retry_suffix = ""
        self._outage = StoreOutage()
        self._bucket_problems: dict[str | None, str] = {}
        """Why each incarnation can't use the bucket, or "" if it can again."""
        self._running: dict[int, str] = {}
        """The host of each group that writes to this run directory, unless the group is known to have ended."""
        self._left_out: set[int] = set()
        """Those of them that are left out."""
        self._open: dict[str, str] = {}
        """The alert key of each unresolved problem, by its cause and, where it has one, its subject."""
        self._begin_training(1)

    def _begin_training(self, number: int) -> None:
        """Forget the steps and the problems of the program's previous training."""
        self._training_dir = training_location(self._run_dir, number)
        self._training = number
        self._suspect_steps[self._training_dir] = SuspectTracker()
        self._suspect_hosts = set[str]()
        self._step = 0
        self._steps = 0
        self._loops = LoopProgress()
        self._checkpoint_step = 0
        self._num_nonfinite = 0
        self._last_nonfinite_step = 0
        self._skipped_updates = SkippedUpdates()
        self._first_step = 0
        self._excluded_in: dict[str, int] = {}
        self._open = {name: key for name, key in self._open.items() if not name.startswith(_CAUSES_WITHIN_TRAINING)}

    def on_past_event(self, event: kinds.Event) -> None:
        """Record an event from before this launch, so that an ongoing remote store outage isn't reported again."""
        self._outage.close_if_over(event["t"])
        self._outage.observe(event)
        if event["kind"] == "end":
            self._outage = StoreOutage()

    def on_event(self, event: kinds.Event) -> Iterator[Alert]:
        """Yield the alerts that an event triggers."""
        yield from self._store_recovery(event["t"], 0.0 if event["kind"] == "end" else SETTLE_S)
        self._outage.observe(event)
        if (training := event.get("training", 1)) > self._training:
            self._begin_training(training)
        if training == self._training:
            self._skipped_updates.add(event)
            self._loops.add(event)
        yield from self._track_left_out(event)
        match event["kind"]:
            case "start" | "commit" if training < self._training:
                pass  # a restarted group passes through the finished trainings
            case "start":
                self._steps = event["steps"]
                self._checkpoint_step = max(self._checkpoint_step, event["step"])
            case "commit":
                yield from self._on_commit(event)
            case "retry":
                self._retry_suffix = f": {event['cause']}"
            case "died" if event["restart_in"] is None and event["code"] not in _EXITS_WITHOUT_RESTART:
                group = f"g{event['group']}"
                text = f"{group} will not be restarted: {event['reason']}"
                yield from self._open_problem("given up", text, event["t"], group)
            case "spawn":
                group = f"g{event['group']}"
                yield from self._resolve_problem("given up", f"{group} was restarted", group)
            case "checkpoint":
                yield from self._on_checkpoint(event)
            case "bucket":
                self._bucket_problems[event["life"]] = event["why"]
                if event["why"]:
                    yield from self._open_problem("bucket", describe_outage(event), event["t"])
            case "wrong":
                text = (
                    f"{event['machine']} was quarantined for silent data corruption: run `outlast check` on that host"
                )
                yield from self._open_problem("wrong", text, event["t"], event["machine"])
            case "excluded" if event["round"] != self._excluded_in.get(group := event["member"].partition(":")[0]):
                self._excluded_in[group] = event["round"]
                yield from self._open_problem("excluded", describe_exclusion(event), event["round"], group)
            case "suspect" | "undo":
                yield from self._on_suspect_steps(event)
            case "end" if event["code"] not in (EXIT_STOPPED, EXIT_HALTED):
                yield self._final_alert(event)

    def on_tick(self, now: float) -> Iterator[Alert]:
        """Yield the alerts that depend on elapsed time: training has stalled, or checkpoint uploads work again."""
        yield from self._store_recovery(now, SETTLE_S)
        stalled_s = now - self._committed_at
        if stalled_s > self._no_step_s and not self._is_only_waiting():
            text = f"no step committed for {format_duration(stalled_s)}, {self._progress()}{self._retry_suffix}"
            yield from self._open_problem("stalled", text, self._committed_at)

    def on_launcher_killed(self) -> Alert:
        """Return the alert for a launcher that exited without a clean shutdown."""
        text = f"the launcher was killed, {self._progress()}; none of its groups is running on this host any more"
        return self._message("failed", text, True, self._committed_at)

    def _track_left_out(self, event: kinds.Event) -> Iterator[Alert]:
        """Alert when a host is left out or back. Its own events count, because leaders change and alert separately."""
        match event["kind"]:
            case "start":
                self._running[event["group"]] = event.get("host", "")
            case "left_out" if is_about_writer(event):
                self._running[event["group"]] = event["host"]
                self._left_out.add(event["group"])
                yield from self._open_problem("left out", event["reason"], event["t"], event["host"])
            case "taken_back" if is_about_writer(event):
                self._end_waiting(event["group"], event["t"])
                if event.get("takes_over"):
                    text = (
                        f"{event['host']} takes over, because the hosts that took part have left; any steps that "
                        f"they made after step {event['step'] - 1} are repeated"
                    )
                    yield from self._resolve_problem("left out", text, event["host"])
            case "died":
                self._end_waiting(event["group"], event["t"])
                self._running.pop(event["group"], None)
            case "commit" if event.get("group") in self._running:  # a restarted group needn't be taken back
                self._end_waiting(event["group"], event["t"])
                host = self._running[event["group"]]
                if all(self._running[group] != host for group in self._left_out):
                    yield from self._resolve_problem("left out", f"{host} takes part in the steps again", host)

    def _end_waiting(self, group: int, t: float) -> None:
        """Note that a group isn't left out. The time for which it was is no stall."""
        if self._is_only_waiting():
            self._committed_at = max(self._committed_at, t)
        self._left_out.discard(group)

    def _is_only_waiting(self) -> bool:
        """Return whether all groups of this run directory are left out, so that it doesn't learn of the steps."""
        return bool(self._left_out) and self._left_out == self._running.keys()

    def _store_recovery(self, now: float, settle_s: float) -> Iterator[Alert]:
        if self._outage.close_if_over(now, settle_s):
            yield from self._resolve_problem("store", "uploads to the checkpoint store work again")

    def _on_checkpoint(self, event: kinds.Checkpoint) -> Iterator[Alert]:
        if is_store_failure(event):
            text = f"uploads to {event['path']} are failing and being retried: {event['why']}"
            yield from self._open_problem("store", text, self._outage.began or event["t"])
        elif event["action"] == "fail":
            text = f"saving the checkpoint of step {event['step']} failed: {event['why']}"
            yield from self._open_problem("unsaved", text, event["step"])
        elif event["action"] == "save":
            self._checkpoint_step = max(self._checkpoint_step, event["step"])
            yield from self._resolve_problem("unsaved", f"checkpointing works again: saved step {event['step']}")
            if "why" in event:
                yield from self._open_problem("incomplete", event["why"], event["step"])
            else:
                yield from self._resolve_problem("incomplete", f"the checkpoint of step {event['step']} is complete")

    def _final_alert(self, event: kinds.End) -> Alert:
        done = event["code"] == EXIT_OK
        outcome = "finished" if done else f"failed: {event['reason']}"
        suspects = [
            suspect.describe(directory)
            for directory, tracker in self._suspect_steps.items()
            for suspect in tracker.suspects()
        ]
        reasons = self._skipped_updates.reasons(self._step)
        num_steps = self._step - self._first_step + 1
        progress = f"at step {self._step}" if done and not known_steps(self._steps) else self._progress()
        text = "; ".join(filter(None, [f"{outcome}, {progress}", describe_skipped(reasons, num_steps), *suspects]))
        needs_you = not done or bool(suspects) or are_most_skipped(len(reasons), num_steps)
        return self._message("finished" if done else "failed", text, needs_you, self._step)

    def _on_suspect_steps(self, event: kinds.Suspect | kinds.Undo) -> Iterator[Alert]:
        tracker = self._suspect_steps[self._training_dir]
        tracker.add(event)
        suspects = {suspect.machine: suspect for suspect in tracker.suspects()}
        for host in sorted(self._suspect_hosts - suspects.keys()):
            yield from self._resolve_problem("suspect", f"the suspect steps of {host} were rolled back", host)
        for host, suspect in suspects.items():
            yield from self._open_problem("suspect", suspect.describe(self._training_dir), suspect.first, host)
        self._suspect_hosts = set(suspects)

    def _on_commit(self, event: kinds.Commit | kinds.Round) -> Iterator[Alert]:
        self._committed_at = max(self._committed_at, event["t"])
        self._retry_suffix = ""
        yield from self._resolve_problem("stalled", f"training continues: step {event['step']} was committed")
        if not self._bucket_problems.get(event.get("life")):
            yield from self._resolve_problem("bucket", f"the bucket works again: step {event['step']} was committed")
        if "round" in event:
            yield from self._on_round(event)
        if event["step"] == self._step:  # every group reports the same commit
            return
        self._step = event["step"]
        self._first_step = min(self._first_step or self._step, self._step)
        loss = event["loss"]
        if event["tokens"]:
            self._num_nonfinite = 0 if loss is not None and math.isfinite(loss) else self._num_nonfinite + 1
        if self._num_nonfinite >= MAX_NONFINITE_STEPS:
            self._last_nonfinite_step = self._step
            text = f"the loss has been NaN or infinite since step {self._step - MAX_NONFINITE_STEPS + 1}"
            yield from self._open_problem("loss", text, self._step)
        # A restart replays steps that were finite before, which is no recovery.
        elif not self._num_nonfinite and self._step >= self._last_nonfinite_step:
            yield from self._resolve_problem("loss", f"the loss is finite again at step {self._step}: {loss}")
        if self._save_every and self._step >= self._checkpoint_step + MAX_MISSED_CHECKPOINTS * self._save_every:
            text = f"no checkpoint since step {self._checkpoint_step}, {self._progress()}"
            yield from self._open_problem("unsaved", text, self._checkpoint_step)

    def _on_round(self, event: kinds.Round) -> Iterator[Alert]:
        for member, weight in event.get("weights", {}).items():
            if weight and event["round"] > self._excluded_in.get(group := member.partition(":")[0], math.inf):
                yield from self._resolve_problem("excluded", f"{group or 'the group'} contributes again", group)

    def _progress(self) -> str:
        loops = self._loops
        total = f"about {loops.expected_steps}" if loops.expected_steps else known_steps(self._steps) or "?"
        text = f"at step {self._step} of {total}"
        if loops.epoch:
            text += f", in epoch {loops.epoch} of {loops.epochs or '?'}"
        if loops.left_s:
            text += f", with about {format_duration(loops.left_s)} of training left"
        return text

    def _open_problem(self, cause: str, text: str, marker: float, subject: str = "") -> Iterator[Alert]:
        if cause + subject not in self._open:
            message = self._message(cause, text, True, marker, subject)
            self._open[cause + subject] = message.key
            yield message

    def _resolve_problem(self, cause: str, text: str, subject: str = "") -> Iterator[Alert]:
        if key := self._open.pop(cause + subject, ""):
            yield Alert(cause, text, False, f"{key} over")

    def _message(self, cause: str, text: str, needs_you: bool, marker: float, subject: str = "") -> Alert:
        key = " ".join(filter(None, (cause, subject, f"{marker:.3f}".rstrip("0").rstrip("."))))
        if self._training > 1 and cause in _CAUSES_WITHIN_TRAINING:
            text = f"training {self._training}: {text}"
            key = f"training {self._training} {key}"
        return Alert(cause, text, needs_you, key)
