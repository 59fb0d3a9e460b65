"""Fault-injection schedules (`--chaos`): their grammar, parser and seeded, replayable evaluation.

Words are separated by spaces and statements by `;`:

    statement = VERB [TARGET] clause...
    VERB      = kill (SIGKILL) | stop (SIGSTOP, later SIGCONT)
              | leave (exit after the current step, like `outlast leave`) | join (like `outlast join`)
    TARGET    = gN        all ranks of group N
              | gN.R      rank R of group N
              | N         N random live groups (the default target is 1)
              | rank      one random rank of a live group
              | all       every group that has a process, once at least one is live
              | lighthouse                  `leave` and `join` accept only gN and N
    clause    = every DURATION [times N]    repeatedly, starting after one DURATION
              | at step N                   once, when step N or a later one has been committed
              | at DURATION                 once
              | for DURATION                required for `stop`, and only there: the length of the pause
    DURATION  = 500ms | 1.5s | 2m | 1h      measured from the start of the launch

    kill every 5s times 3; kill g1 at step 30; kill all at step 40; kill lighthouse every 5s
    kill 2 at step 20; stop g2 for 3s at step 25; stop every 8s for 2s
    leave g2 at step 30; join g2 at step 50; join 2 at 1m

A statement has exactly one of `every` and `at`. A group is *live* once it has written its `start` event. A statement
that is due is deferred while it can't be executed: its target is absent, the group to `join` is still present, or
`leave` would leave too few groups. `describe_unfired` lists the statements that never ran.

`advance` is a pure function of the schedule, its state and the observed job. Random choices depend only on the seed,
the statement and how often it has fired, so the same history produces the same faults.
"""

import random
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Literal, NoReturn

from outlast.errors import ConfigError
from outlast.launch.replicas.restart_policy import free_numbers

LIGHTHOUSE = "lighthouse"

# --- Schedule --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Target:
    """The processes that a `--chaos` statement applies to, such as `g1` in `kill g1 at step 30`.

    `kind` is "group" for group `number`, "one rank" for rank `rank` of that group, "random" for `number` random groups,
    "rank" for one random rank, "all" for every group, or "lighthouse".
    """

    kind: Literal["random", "group", "one rank", "rank", "all", "lighthouse"] = "random"
    number: int = 1
    rank: int = 0

    def __str__(self) -> str:
        names = {"random": f"{self.number}", "group": f"g{self.number}", "one rank": f"g{self.number}.{self.rank}"}
        return names.get(self.kind, self.kind)


@dataclass(frozen=True)
class Every:
    """Trigger that injects a fault periodically, `times` times or, if None, until the run ends."""

    period_s: float
    times: int | None = None

    def __str__(self) -> str:
        return f"every {self.period_s:.12g}s" + (f" times {self.times}" if self.times else "")


@dataclass(frozen=True)
class AtTime:
    """Trigger that injects a fault once, `time_s` seconds after the start of the launch."""

    time_s: float

    def __str__(self) -> str:
        return f"at {self.time_s:.12g}s"


@dataclass(frozen=True)
class AtStep:
    """Trigger that injects a fault once, as soon as `step` or a later step has been committed."""

    step: int

    def __str__(self) -> str:
        return f"at step {self.step}"


@dataclass(frozen=True)
class Statement:
    """One statement of a `--chaos` schedule, such as `kill g1 at step 30`."""

    verb: Literal["kill", "stop", "leave", "join"]
    target: Target
    when: Every | AtTime | AtStep
    for_s: float = 0.0
    """For a `stop` statement, the seconds for which the target is paused."""

    def __str__(self) -> str:
        return f"{self.verb} {self.target} {self.when}" + (f" for {self.for_s:.12g}s" if self.verb == "stop" else "")


@dataclass(frozen=True)
class Schedule:
    """A parsed `--chaos` schedule: the faults to inject, and the seed for choosing their random targets."""

    statements: tuple[Statement, ...] = ()
    seed: int = 0

    def __str__(self) -> str:
        return "; ".join(map(str, self.statements))


def parse(spec: str, seed: int = 0) -> Schedule:
    """Parse the value of `--chaos` into a fault-injection schedule.

    Args:
        spec: Statements separated by `;`, such as `kill g1 at step 30`. An empty string injects no faults.
        seed: Seed for choosing random targets.

    Raises:
        ConfigError: A statement is malformed. The message includes a valid example.
    """
    texts = [text.strip() for text in spec.split(";")]
    return Schedule(tuple(_parse_statement(text) for text in texts if text), seed)


_COUNT = r"[1-9][0-9]{0,8}"
_UNITS_S = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


def _parse_statement(text: str) -> Statement:
    """Parse one statement: its verb, an optional target, and its clauses."""
    reader = _StatementReader(text)
    verb = reader.verb
    if verb not in ("kill", "stop", "leave", "join"):
        reader.reject(repr(verb), "kill, stop, leave or join")
    target = _read_target(reader)
    when, for_s = _read_clauses(reader)
    if when is None:
        reader.reject("no time", "every 10s, at step 30 or at 12s")
    if verb == "stop" and for_s is None:
        reader.reject("no duration", "the length of the pause (for 3s)")
    return Statement(verb, target, when, for_s or 0.0)


class _StatementReader:
    """Consumes the words of one statement from left to right.

    Attributes:
        verb: The first word.
        rest: The words that haven't been consumed yet.
    """

    def __init__(self, text: str) -> None:
        words = text.lower().split()
        self._text = text
        self.verb = words[0]
        self.rest = words[1:]

    def reject(self, found: str, expected: str) -> NoReturn:
        """Raise a `ConfigError` that quotes the statement and gives a valid example."""
        example = "stop g2 for 3s at step 25" if self.verb == "stop" else "kill g1 at step 30"
        raise ConfigError(f"chaos {self._text!r}: found {found}, expected {expected}; for example: {example}")

    def take_duration(self, after: str) -> float:
        """Consume the duration that follows the keyword `after`, and return it in seconds."""
        expected = f"a duration after {after!r} (500ms, 10s, 2m)"
        word = self._take(expected)
        match = re.fullmatch(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(ms|s|m|h)", word)
        if not match or not float(match[1]) > 0:
            self.reject(repr(word), expected)
        return float(match[1]) * _UNITS_S[match[2]]

    def take_count(self, after: str) -> int:
        """Consume and return the positive integer that follows the keyword `after`."""
        expected = f"a positive integer after {after!r}"
        word = self._take(expected)
        if not re.fullmatch(_COUNT, word):
            self.reject(repr(word), expected)
        return int(word)

    def _take(self, expected: str) -> str:
        if not self.rest:
            self.reject("the end of the statement", expected)
        return self.rest.pop(0)


def _read_target(reader: _StatementReader) -> Target:
    """Consume the statement's target, or return the default if it names none."""
    if not reader.rest or reader.rest[0] in ("every", "at", "for"):
        return Target()
    word = reader.rest.pop(0)
    target = _parse_target(word)
    if target is None:
        reader.reject(
            repr(word), "a target (g1, g1.0, 2, rank, all, lighthouse) or a time (every 10s, at step 30, at 12s)"
        )
    if reader.verb in ("leave", "join") and target.kind not in ("group", "random"):
        reader.reject(repr(word), f"groups to {reader.verb} (g1, 2)")
    return target


def _read_clauses(reader: _StatementReader) -> tuple[Every | AtTime | AtStep | None, float | None]:
    """Consume the remaining words. Return the trigger and the seconds to pause, each None if it isn't given."""
    when: Every | AtTime | AtStep | None = None
    for_s: float | None = None
    while reader.rest:
        word = reader.rest.pop(0)
        if word in ("every", "at") and when is not None:
            reader.reject(repr(word), f"only one 'every' or 'at' clause (already got {str(when)!r})")
        if word == "every":
            when = Every(reader.take_duration("every"))
        elif word == "times" and isinstance(when, Every) and when.times is None:
            when = replace(when, times=reader.take_count("times"))
        elif word == "at" and reader.rest[:1] == ["step"]:
            reader.rest.pop(0)
            when = AtStep(reader.take_count("at step"))
        elif word == "at":
            when = AtTime(reader.take_duration("at"))
        elif word == "for" and reader.verb == "stop" and for_s is None:
            for_s = reader.take_duration("for")
        else:
            clauses = "every 10s [times 3], at step 30 or at 12s" + (", for 3s" if reader.verb == "stop" else "")
            reader.reject(repr(word), clauses)
    return when, for_s


def _parse_target(word: str) -> Target | None:
    if word in ("all", "lighthouse", "rank"):
        return Target(word)
    if match := re.fullmatch(r"g([0-9]{1,9})(?:\.([0-9]{1,9}))?", word):
        return Target("one rank", int(match[1]), int(match[2])) if match[2] else Target("group", int(match[1]))
    return Target("random", int(word)) if re.fullmatch(_COUNT, word) else None


def find_problems(
    schedule: Schedule, size: tuple[int, int], steps: int | None, has_lighthouse: bool = True
) -> list[str]:
    """Return a warning for each `--chaos` statement that can't be executed on the job as it starts.

    Args:
        schedule: The schedule to check.
        size: The number of groups, and of ranks per group.
        steps: The last step of the run, if it is known.
        has_lighthouse: Whether this launcher manages the lighthouse.
    """
    groups, ranks = size
    messages = []
    for s in schedule.statements:
        if s.target.kind in ("group", "one rank") and s.target.number >= groups:
            messages.append(f"'{s}' waits for g{s.target.number} to join: the groups are g0 to g{groups - 1}")
        elif s.verb == "join":
            continue
        elif s.target.kind == "one rank" and s.target.rank >= ranks:
            messages.append(f"'{s}' will never fire: the ranks of a group are 0 to {ranks - 1}")
        if s.target.kind == "random" and s.target.number > groups:
            messages.append(f"'{s}' waits for {s.target.number} live groups: there are only {groups}")
        if s.target.kind == "lighthouse" and not has_lighthouse:
            messages.append(f"'{s}' will never fire: this launcher does not manage the lighthouse")
        if isinstance(s.when, AtStep) and steps is not None and s.when.step >= steps:
            messages.append(f"'{s}' comes too late: the run ends with step {steps}")
    return messages


# --- Evaluation ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class JobState:
    """The job's progress and processes, from which the `--chaos` schedule decides which faults to inject.

    Attributes:
        time_s: Seconds since the launch started.
        step: The highest step committed since then.
        live: Process id by name (`g0`, `g0.1` for a rank, `lighthouse`) of the eligible targets.
        running: Like `live`, but including groups that are still starting.
        holders: Groups that hold trained weights. Only these may be told to leave.
        min_groups: How many of the holders must remain.
        left: Numbers of the groups that have left.
        total: The first group number that has never been used.
    """

    time_s: float
    step: int
    live: Mapping[str, int]
    running: Mapping[str, int]
    holders: frozenset[str] = frozenset()
    min_groups: int = 1
    left: frozenset[int] = frozenset()
    total: int = 0


@dataclass(frozen=True)
class Action:
    """A fault to inject now. `pid` is 0 for a joining group, which has no process yet."""

    verb: Literal["kill", "stop", "continue", "leave", "join"]
    target: str
    pid: int
    reason: str
    """The text of the `--chaos` statement that caused this fault."""


@dataclass(frozen=True)
class StatementState:
    """How often a `--chaos` statement has fired, and when it is next due if it is periodic."""

    times: int = 0
    due_s: float = 0.0


@dataclass(frozen=True)
class PausedProcess:
    """A process that is currently paused by a `stop` statement of `--chaos`."""

    target: str
    pid: int
    until_s: float
    reason: str


@dataclass(frozen=True)
class ScheduleState:
    """The progress of a `--chaos` schedule: which statements have fired, and which processes are paused."""

    fired: tuple[StatementState, ...] = ()
    stopped: tuple[PausedProcess, ...] = ()


def initial_state(schedule: Schedule) -> ScheduleState:
    """Return a `--chaos` schedule's state at the start of the launch, before any fault is injected."""
    due_s = (s.when.period_s if isinstance(s.when, Every) else 0.0 for s in schedule.statements)
    return ScheduleState(tuple(StatementState(0, time_s) for time_s in due_s))


def advance(schedule: Schedule, state: ScheduleState, now: JobState) -> tuple[ScheduleState, tuple[Action, ...]]:
    """Return a `--chaos` schedule's next state, and the faults to inject now."""
    actions: list[Action] = []
    live = dict(now.live)
    running = dict(now.running)
    left = set(now.left)
    total = now.total
    stopped: list[PausedProcess] = []
    for stop in state.stopped:
        if running.get(stop.target) != stop.pid:
            continue  # it died while paused, and its replacement isn't paused
        if now.time_s < stop.until_s:
            stopped.append(stop)
        else:
            actions.append(Action("continue", stop.target, stop.pid, stop.reason))
    fired: list[StatementState] = []
    for index, (s, progress) in enumerate(zip(schedule.statements, state.fired, strict=True)):
        names: list[str] = []
        if _is_due(s, progress, now):
            # A process that is already paused, or was targeted in this same call, can't be stopped.
            hit = {a.target for a in actions} | {x.target for x in stopped} if s.verb == "stop" else set()
            busy = {name for name in running if any(_overlaps(name, other) for other in hit)}
            rng = random.Random(f"{schedule.seed}/{index}/{progress.times}")
            if s.verb == "join":
                names = _choose_joiners(s.target, left, total)
            else:
                candidates = (live.keys() & now.holders if s.verb == "leave" else live.keys()) - busy
                names = _choose_targets(s.target, candidates, running.keys() - busy, rng)
                if s.verb == "leave" and len(candidates) - len(names) < now.min_groups:
                    names = []
        if not names:
            fired.append(progress)
            continue
        for name in names:
            pid = running.get(name, 0)
            actions.append(Action(s.verb, name, pid, str(s)))
            if s.verb == "join":
                number = int(name[1:])
                left = left - {number}
                total = max(total, number + 1)
            elif s.verb in ("kill", "leave"):  # the target's entire group exits
                gone = {other for other in running if _group_of(other) == _group_of(name)}
                live = {other: pid for other, pid in live.items() if other not in gone}
                running = {other: pid for other, pid in running.items() if other not in gone}
                stopped = [x for x in stopped if x.target not in gone]
            else:
                stopped.append(PausedProcess(name, pid, now.time_s + s.for_s, str(s)))
        fired.append(StatementState(progress.times + 1, _next_due(s, progress, now)))
    return ScheduleState(tuple(fired), tuple(stopped)), tuple(actions)


def _is_due(s: Statement, progress: StatementState, now: JobState) -> bool:
    if isinstance(s.when, Every):
        return now.time_s >= progress.due_s and (s.when.times is None or progress.times < s.when.times)
    if progress.times:
        return False
    return now.step >= s.when.step if isinstance(s.when, AtStep) else now.time_s >= s.when.time_s


def _next_due(s: Statement, progress: StatementState, now: JobState) -> float:
    """Return when a `--chaos` statement is next due, in seconds since the launch started.

    If a period was missed, the next one counts from now, so that faults don't come in a burst.
    """
    if not isinstance(s.when, Every):
        return progress.due_s
    next_due_s = progress.due_s + s.when.period_s
    return next_due_s if next_due_s > now.time_s else now.time_s + s.when.period_s


def _choose_targets(target: Target, live: set[str], running: set[str], rng: random.Random) -> list[str]:
    groups = sorted((n for n in live if n.startswith("g") and "." not in n), key=_sort_key)
    if target.kind == "random":
        return rng.sample(groups, target.number) if len(groups) >= target.number else []
    if target.kind == "rank":
        ranks = sorted((n for n in live if "." in n), key=_sort_key)
        return [rng.choice(ranks)] if ranks else []
    if target.kind == "all":
        return sorted((n for n in running if n.startswith("g") and "." not in n), key=_sort_key) if groups else []
    return [str(target)] if str(target) in live else []


def _choose_joiners(target: Target, left: set[int], total: int) -> list[str]:
    """Return the groups that a `join` statement adds: the named one if it has left, or the requested number."""
    if target.kind == "group":
        return [str(target)] if target.number in left else []
    return [f"g{number}" for number in free_numbers(target.number, left, total)]


def _sort_key(name: str) -> tuple[int, ...]:
    """Return a key that sorts process names such as `g1` and `g1.0` by group number, then rank."""
    return tuple(map(int, name[1:].split(".")))


def _group_of(name: str) -> str:
    return name.partition(".")[0]


def _overlaps(a: str, b: str) -> bool:
    """Return whether two fault targets share a process: they are equal, or a group and its rank (`g1`, `g1.0`)."""
    return a == b or (_group_of(a) == _group_of(b) and ("." in a) != ("." in b))


def describe_unfired(schedule: Schedule, state: ScheduleState) -> list[str]:
    """Return a message for each `--chaos` statement that fired less often than requested."""
    messages = []
    for s, progress in zip(schedule.statements, state.fired, strict=True):
        wanted = (s.when.times or 1) if isinstance(s.when, Every) else 1
        if progress.times < wanted:
            messages.append(
                f"'{s}' fired {progress.times} of {wanted} times" if progress.times else f"'{s}' never fired"
            )
    return messages
