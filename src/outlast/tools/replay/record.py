"""What a run's event log says about its steps: their results, who computed them, and with which settings."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outlast.audit.event_source import open_run
from outlast.audit.records import Checkpoint, Commit, Round, Start, Wrong
from outlast.audit.run_model import RecordedRun, split_at_changes
from outlast.errors import UserError
from outlast.programs.records.program_record import ProgramRecord, launched_program, read_program

_KINDS = ("start", "commit", "digest", "change", "undo", "checkpoint", "wrong", "nondeterminism", "shares")


@dataclass(frozen=True)
class Process:
    """One incarnation of a replica group.

    Attributes:
        start: Its `start` event.
        program: How the user's code was started, if it ran any.
    """

    start: Start
    program: ProgramRecord | None

    @property
    def setup(self) -> tuple[object, ...]:
        """The values for which a replay needs a new process if they change."""
        command = self.program and (self.program.program, self.program.directory)
        start = self.start
        threads = self.start.platform.get("threads")
        return start.trajectory, start.ranks, start.digest_version, threads, start.groups > 1, command


@dataclass(frozen=True, slots=True)
class CommitDetails:
    """The fields of a `commit` event that the audit doesn't keep. A hash is empty if it wasn't recorded."""

    data: str = ""
    gradient: str = ""
    loss_hashes: str = ""
    seconds: float = 0.0

    @classmethod
    def of(cls, event: Mapping[str, Any]) -> "CommitDetails":
        """Read the fields of an event."""
        hashes = (_typed(event, name, str) for name in ("data", "gradient", "loss_hashes"))
        return cls(*hashes, seconds=_typed(event, "seconds", float))


@dataclass(frozen=True)
class Segment:
    """Consecutive steps that one process can recompute, because they were all trained with the same settings.

    Attributes:
        begin: The number of steps before its first.
        end: Its last step.
        process: A process that trained its first step.
        is_replicated: Whether that process was a replica group.
        shares: The terms and the shares per term of float accumulation, if their order was fixed.
    """

    begin: int
    end: int
    process: Process
    is_replicated: bool
    shares: tuple[int, int] | None = None


def _typed(event: Mapping[str, Any], name: str, kind: type) -> Any:
    """Return a field of an event, or the empty value of its type if it is missing or has another."""
    return value if type(value := event.get(name)) is kind else kind()


class RunRecord:
    """The steps of a synchronous run that count, which excludes those that were rolled back.

    Args:
        run_dir: The run directory.
        steps: The steps whose `details` are needed.

    Raises:
        UserError: The run has no committed steps, or is semi-synchronous.
    """

    def __init__(self, run_dir: Path, steps: range) -> None:
        self.run_dir = run_dir
        self._steps = steps
        self._details: dict[tuple[int, str], CommitDetails] = {}
        self._processes: dict[str, Process] = {}
        with open_run(str(run_dir), kinds=_KINDS, on_event=self._keep) as recorded:
            if any(recorded.all(Round)):
                raise UserError(
                    f"{run_dir} is a semi-synchronous run, whose results depend on the timing of its groups: only "
                    "synchronous runs can be replayed"
                )
            self._run = RecordedRun(tuple(x for part in split_at_changes(recorded) for x in part.incarnations))
            self.last_step = max(self._run.commits, default=0)
        if not self.last_step:
            raise UserError(f"{run_dir} has no committed step to replay")
        self.started_at = min(x.first_t for x in recorded.incarnations)
        self.nondeterminism = recorded.nondeterminism
        self._faulty = {finding.wrong for finding in recorded.all(Wrong)}
        self._reopened = {c.step for c in self._run.all(Checkpoint) if c.action == "reopen"}

    def _keep(self, event: Mapping[str, Any]) -> None:
        name = f"g{event.get('group')}:{event.get('life')}"
        if event["kind"] == "commit" and _typed(event, "step", int) in self._steps:
            self._details[event["step"], _typed(event, "key", str) or name] = CommitDetails.of(event)

    def commit(self, step: int) -> Commit | None:
        """Return the commit from which training continued, or None if this run directory has no event of it."""
        commits = self._run.commits.get(step)
        return commits[-1] if commits else None

    def details(self, commit: Commit) -> CommitDetails:
        """Return the other fields of a commit's event."""
        return self._details.get((commit.step, commit.key or commit.life), CommitDetails())

    def digest(self, step: int, version: int) -> str | None:
        """Return the digest of the state after a step, if one of that version was logged."""
        digests = [d for d in self._run.digests.get(step, ()) if self._run.by_name[d.life].versions.digests == version]
        return digests[-1].sha256 if digests else None

    def process(self, name: str) -> Process | None:
        """Return a process by its member name, or None if its events are in another run directory."""
        incarnation = self._run.by_name.get(name)
        if name not in self._processes and incarnation and (start := incarnation.start):
            program = read_program(self.run_dir, start.program) if start.program else None
            if not program and start.is_script:
                program = launched_program(self.run_dir)
            self._processes[name] = Process(start, program)
        return self._processes.get(name)

    def host(self, name: str) -> str:
        """Return the host of a process, or "" if it is unknown."""
        return process.start.host if (process := self.process(name)) else ""

    def is_quarantined(self, name: str) -> bool:
        """Return whether a recheck has found a process faulty, or another incarnation of its group on its host."""
        group = name.partition(":")[0]
        return any(other.startswith(f"{group}:") and self.host(other) == self.host(name) for other in self._faulty)

    def committers(self, step: int) -> list[Process]:
        """Return the known processes that took part in a step."""
        commit = self.commit(step)
        return [*filter(None, map(self.process, dict.fromkeys([commit.life, *commit.holders])))] if commit else []

    def segments(self, begin: int, end: int) -> Iterator[Segment]:
        """Divide the steps after `begin`, up to `end`, at the resumes that changed how the run was trained.

        Raises:
            UserError: The events of all processes that trained them are missing.
        """
        current = None
        is_replicated = False
        shares = None
        for step in range(begin + 1, end + 1):
            commit = self.commit(step)
            processes = self.committers(step) if commit else []
            if not commit or not processes:
                continue
            if current and (self._is_boundary(step - 1, current, processes) or self._run.shares_of(commit) != shares):
                yield Segment(begin, step - 1, current, is_replicated, shares)
                begin = step - 1
                current = None
            if not current:
                current = processes[0]
                is_replicated = commit.key is not None
                shares = self._run.shares_of(commit)
        if not current:
            raise UserError(f"{self.run_dir}/events has no record of step {end}: use a run directory that has one")
        yield Segment(begin, end, current, is_replicated, shares)

    def _is_boundary(self, step: int, current: Process, following: list[Process]) -> bool:
        if step in self._reopened or following[0].start.trajectory != current.start.trajectory:
            return True
        # Groups may differ in their arguments, so those count only if all groups have restarted here.
        return any(p.start.step == step for p in following) and all(p.setup != current.setup for p in following)
