"""What the records of a host's journal add up to. Nothing here does I/O; see `records` for the meaning of each."""

import bisect
import copy
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from itertools import pairwise
from operator import attrgetter
from typing import Self

from outlast.launch.outputs.names import parent_of, root_of
from outlast.launch.outputs.records import (
    NO_POINT,
    Abandoned,
    Activity,
    Arrived,
    Behind,
    Capture,
    Checkpoint,
    Delete,
    Directory,
    FilesStored,
    FileVersion,
    Finding,
    Finished,
    Indexed,
    Launch,
    Leader,
    LogTransfer,
    OutputVersion,
    Overtaken,
    Point,
    Preparation,
    Record,
    Removal,
    Rename,
    Role,
    Sources,
    Start,
    Step,
    Takeover,
    Trained,
    Transfer,
    Write,
    key_of,
)

MAX_ACTIVITIES = 1000
"""The number of the latest activities that a compaction keeps. The files of earlier ones have long been found."""
_TIME = attrgetter("time_ns")


@dataclass
class CurrentLaunch:
    """What holds only until the next launcher begins on this disk."""

    leaders: dict[str, bool] = field(default_factory=dict)
    """Each rank that has committed a step -> whether it leads. The latest change comes last."""
    is_superseded: bool = False
    """Whether another launch has finished the run without this one."""
    replaced: set[str] = field(default_factory=set)
    """The files that the program has written from their beginning, during or after training."""
    takeover: Takeover | None = None
    is_behind: bool = False
    deleted: dict[str, Delete] = field(default_factory=dict)
    deleted_unique: set[str] = field(default_factory=set)
    """The subset of those paths that `tempfile` has chosen."""
    outdated: dict[str, FileVersion | None] = field(default_factory=dict)
    lost: dict[str, Checkpoint] = field(default_factory=dict)
    final: dict[str, FileVersion | None] = field(default_factory=dict)
    training_groups: set[int] = field(default_factory=set)
    unobserved_groups: set[int] = field(default_factory=set)
    """The groups that are writing more files before training than are recorded."""
    periods: list[tuple[int, bool]] = field(default_factory=list)
    """Each time at which those sets have changed, and `was_training` from then on."""
    trained_ns: int = 0
    """The time at which the first training ended, if this host has run the code after it."""
    activities: dict[int, Activity] = field(default_factory=dict)
    """By their beginnings. The code after a training is one too, until the next training begins."""
    after_training: Activity | None = None
    training: int = 1
    sources: dict[str, Sources] = field(default_factory=dict)
    """By rank. One that was restarted after an edit has other code than the rest."""

    def add_period(self, record: Preparation | Start | Trained) -> None:
        """Apply a record that may change `was_training`."""
        match record:
            case Preparation(is_unobserved=True):
                self.unobserved_groups.add(record.group)
            case Preparation():
                self.training_groups.discard(record.group)
                self.unobserved_groups.discard(record.group)
            case Start():
                self.training_groups.add(record.group)
                self.unobserved_groups.discard(record.group)
                if self.after_training and record.training > self.training:
                    self.add_activity(replace(self.after_training, until_ns=record.time_ns))
                    self.after_training = None
                self.training = record.training
            case Trained():
                self.trained_ns = self.trained_ns or record.time_ns
                self.unobserved_groups.clear()
                self.after_training = self.after_training or Activity(record.time_ns)
                self.add_activity(self.after_training)
        is_training = bool(self.training_groups and not self.unobserved_groups)
        self.periods[bisect.bisect(self.periods, (record.time_ns, True)) :] = [(record.time_ns, is_training)]

    def was_training(self, time_ns: int) -> bool:
        """Return whether a file that nobody was seen to write at a time is from training, or from the code after it."""
        position = bisect.bisect(self.periods, (time_ns, True))
        return position > 0 and self.periods[position - 1][1]

    def add_activity(self, activity: Activity) -> None:
        """Add an activity, or give it its end."""
        self.activities[activity.time_ns] = activity

    def was_active(self, time_ns: int, num_bytes: int) -> bool:
        """Return whether the program may have written a file unobserved, given when that has changed and its size."""
        return any(activity.covers(time_ns, num_bytes) for activity in self.activities.values())


@dataclass
class History:
    """What the program has written on one host, when it did so, and what the store has received."""

    launch: CurrentLaunch = field(default_factory=CurrentLaunch)
    launches: list[Launch] = field(default_factory=list)
    starts: list[Start] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    """In the order of their times."""
    overtaken_ns: int = 0
    """The last time at which the groups were killed, because another launch had their steps already."""
    published: list[Sources] = field(default_factory=list)
    captures: dict[Point, Capture] = field(default_factory=dict)
    newest_stored: Point = NO_POINT
    """The last checkpoint that this host has uploaded."""
    newest_with_files: Point = NO_POINT
    """The last one whose files the store had then."""

    written: set[str] = field(default_factory=set)
    """All files that the program has opened for writing. The next four are subsets."""
    written_in_training: set[str] = field(default_factory=set)
    logs: set[str] = field(default_factory=set)
    tensor_files: set[str] = field(default_factory=set)
    models: set[str] = field(default_factory=set)
    unique_files: set[str] = field(default_factory=set)
    """The written files whose paths `tempfile` has chosen."""
    renamed: set[str] = field(default_factory=set)
    """Those that training has moved into place from such a path."""
    saved_ns: dict[str, int] = field(default_factory=dict)
    """Each of the `tensor_files` -> when it was last saved."""
    first_steps: dict[str, int] = field(default_factory=dict)
    """Each written file -> the last step that had been noted before the program first opened it."""
    preparing: set[str] = field(default_factory=set)
    """The files that a process has opened before its training, if no group has begun to train since."""
    prepared: dict[str, FileVersion | None] = field(default_factory=dict)
    adopted: dict[str, FileVersion | None] = field(default_factory=dict)
    foreign: dict[str, FileVersion | None] = field(default_factory=dict)
    closed: dict[str, FileVersion | None] = field(default_factory=dict)
    found: set[str] = field(default_factory=set)
    nearby: set[str] = field(default_factory=set)
    skipped: set[str] = field(default_factory=set)
    excluded: set[str] = field(default_factory=set)
    native: set[str] = field(default_factory=set)
    natively_renamed: set[str] = field(default_factory=set)
    """A subset of those."""
    unattributed: set[str] = field(default_factory=set)
    suspects: set[str] = field(default_factory=set)

    owned: set[str] = field(default_factory=set)
    """The files that the program has created or replaced. The next six sets have the paths of each `Role`."""
    results: set[str] = field(default_factory=set)
    consulted: set[str] = field(default_factory=set)
    originals: set[str] = field(default_factory=set)
    unordered: set[str] = field(default_factory=set)
    shared: set[str] = field(default_factory=set)
    consumed: set[str] = field(default_factory=set)
    renames: dict[int, Rename] = field(default_factory=dict)
    """By inode, in the order in which the program has made them."""
    has_finished: bool = False
    arrived_s: float = 0.0

    created_dirs: set[str] = field(default_factory=set)
    prepared_dirs: set[str] = field(default_factory=set)
    """Those of them that a start has created before training."""
    named_dirs: set[str] = field(default_factory=set)
    new_dirs: set[str] = field(default_factory=set)
    caches: set[str] = field(default_factory=set)
    checkpoint_patterns: set[str] = field(default_factory=set)
    resumable: dict[str, int | None] = field(default_factory=dict)
    """Each such checkpoint -> its step, in the order in which they were last written."""
    only_weights: set[str] = field(default_factory=set)
    best: dict[tuple[int, str], str] = field(default_factory=dict)
    """A training and a callback -> their best checkpoint."""
    ever_best: set[str] = field(default_factory=set)
    irreplaceable: set[str] = field(default_factory=set)
    additions: set[str] = field(default_factory=set)

    transfers: dict[str, Transfer] = field(default_factory=dict)
    """The last one of each name."""
    uploaded: dict[str, OutputVersion] = field(default_factory=dict)
    downloaded_s: dict[str, float] = field(default_factory=dict)
    log_transfers: dict[str, LogTransfer] = field(default_factory=dict)
    removals: dict[str, Removal] = field(default_factory=dict)
    abandoned_s: dict[str, float] = field(default_factory=dict)
    indexed_s: float = 0.0

    @classmethod
    def of(cls, records: Iterable[Record]) -> Self:
        """Return the history of some records, oldest first."""
        history = cls()
        for record in records:
            history.add(record)
        return history

    def add(self, record: Record) -> None:
        """Apply the next record."""
        match record:
            case Write():
                self._add_write(record)
            case Delete():
                self.launch.deleted[record.path] = record
                if record.is_unique:
                    self.launch.deleted_unique.add(record.path)
            case Directory():
                self._add_directory(record)
            case Checkpoint():
                self._add_checkpoint(record)
            case Finding():
                self._add_finding(record)
            case Role():
                self._add_role(record)
            case Rename():
                self.renames[record.inode] = record
            case Activity():
                self.launch.add_activity(record)
            case Finished():
                self.has_finished = True
            case FilesStored():
                self.newest_with_files = record.training, record.step
            case Arrived():
                self.arrived_s = record.time_s
            case Launch():
                self.launches.append(record)
                self.launch = CurrentLaunch()
            case Preparation() | Trained():
                self.launch.add_period(record)
            case Start():
                self.starts.append(record)
                self.launch.add_period(record)
            case Step():
                first = bisect.bisect_left(self.steps, record.time_ns, key=_TIME)
                self.steps[first : bisect.bisect_right(self.steps, record.time_ns, key=_TIME)] = [record]
            case Capture() if record.is_stored:
                self.newest_stored = record.training, record.step
            case Capture():
                self.captures[record.training, record.step] = record
            case Takeover():
                self.launch.takeover = record
            case Behind():
                self.launch.is_behind = record.is_behind
            case Indexed():
                self.indexed_s = record.time_s
            case Leader():
                self.launch.leaders.pop(record.rank, None)
                self.launch.leaders[record.rank] = record.leads
            case Overtaken() if record.has_finished:
                self.launch.is_superseded = True
            case Overtaken():
                self.overtaken_ns = max(self.overtaken_ns, record.time_ns)
            case Sources() if record.published_s:
                self.published.append(record)
            case Sources():
                self.launch.sources[record.rank] = record
            case Transfer():
                self._add_transfer(record)
            case LogTransfer():
                self.log_transfers[record.name] = record
            case Abandoned():
                self.abandoned_s[record.name] = record.time_s
            case Removal():
                self.removals[record.name] = record

    def _add_write(self, write: Write) -> None:
        self.written.add(write.path)
        self.first_steps.setdefault(write.path, self.steps[-1].step if self.steps else 0)
        if write.is_owned:
            self.owned.add(write.path)
        if write.is_unique:
            self.unique_files.add(write.path)
        if write.kind == "renamed":
            self.renamed.add(write.path)
        if write.kind == "log":
            self.logs.add(write.path)
        if write.kind in ("tensors", "model"):
            self.tensor_files.add(write.path)
            self.saved_ns[write.path] = write.time_ns
        if write.kind == "model":
            self.models.add(write.path)
        if write.in_training and write.replaces:  # otherwise the program may only read it, as through a memory map
            self.written_in_training.add(write.path)
            self.launch.replaced.add(write.path)
        if write.in_training is False:
            self.preparing.add(write.path)

    def _add_directory(self, directory: Directory) -> None:
        (self.caches if directory.kind == "cache" else self.named_dirs).add(directory.path)
        if directory.kind == "new":
            self.new_dirs.add(directory.path)
        if directory.is_created:
            self.created_dirs.add(directory.path)
        if directory.is_created and not directory.in_training:
            self.prepared_dirs.add(directory.path)
        if directory.checkpoint_pattern:
            self.checkpoint_patterns.add(directory.checkpoint_pattern)

    def _add_checkpoint(self, checkpoint: Checkpoint) -> None:
        match checkpoint.kind:
            case "resumable":
                self.resumable.pop(checkpoint.path, None)
                self.resumable[checkpoint.path] = checkpoint.step
            case "only weights":
                self.only_weights.add(checkpoint.path)
            case "best":
                self.best[checkpoint.training, checkpoint.callback] = checkpoint.path
                self.ever_best.add(checkpoint.path)
            case "irreplaceable":
                self.irreplaceable.add(checkpoint.path)
            case "addition":
                self.additions.add(checkpoint.path)
            case "lost best" | "lost last":
                self.launch.lost[checkpoint.path] = checkpoint

    def _add_finding(self, finding: Finding) -> None:
        match finding.kind:
            case "prepared":
                self.preparing.discard(finding.path)
                self.prepared[finding.path] = finding.version
            case "adopted":
                self.adopted[finding.path] = finding.version
            case "foreign":
                self.foreign[finding.path] = finding.version
            case "outdated":
                self.launch.outdated[finding.path] = finding.version
            case "closed":
                self.closed[finding.path] = finding.version
            case "found":
                self.found.add(finding.path)
            case "nearby":
                self.nearby.add(finding.path)
            case "skipped":
                self.skipped.add(finding.path)
            case "suspect":
                self.suspects.add(finding.path)
            case "final":
                self.launch.final[finding.path] = finding.version
            case "excluded":
                self.excluded.add(finding.path)
            case "native":
                self.native.add(finding.path)
            case "renamed":
                self.native.add(finding.path)
                self.natively_renamed.add(finding.path)
            case "unattributed":
                self.unattributed.add(finding.path)

    def _add_role(self, role: Role) -> None:
        match role.kind:
            case "result":
                self.owned.add(role.path)
                self.results.add(role.path)
            case "consulted":
                self.consulted.add(role.path)
            case "original":
                self.originals.add(role.path)
            case "unordered":
                self.unordered.add(role.path)
            case "shared":
                self.shared.add(role.path)
            case "consumed":
                self.consumed.add(role.path)

    def _add_transfer(self, transfer: Transfer) -> None:
        self.transfers[transfer.name] = transfer
        if transfer.uploaded:
            self.uploaded[transfer.name] = transfer.uploaded
        if transfer.downloaded_s is not None:
            self.downloaded_s[transfer.name] = transfer.downloaded_s

    def snapshot(self) -> Self:
        """Return a copy that later records don't change."""
        snapshot = _with_copied_fields(self)
        snapshot.launch = _with_copied_fields(self.launch)
        return snapshot

    @property
    def leads(self) -> bool:
        """Whether no other host is known to have the leader."""
        launch = self.launch
        return not launch.is_superseded and (not launch.leaders or any(launch.leaders.values()))

    @property
    def sources(self) -> Sources | None:
        """The code and the command of this launch. If its ranks have different versions, the leader's counts."""
        launch = self.launch
        leading = (rank for rank, leads in launch.leaders.items() if leads and rank in launch.sources)
        records = [launch.sources[rank] for rank in (*launch.sources, *leading)]
        hashes = {name: value for record in records for name, value in record.hashes.items()}
        return replace(records[-1], hashes=hashes) if records else None

    @property
    def launched_ns(self) -> int:
        """The time of the run's first launch on this disk."""
        return min(map(_TIME, self.launches), default=0)

    @property
    def started_ns(self) -> int:
        """The time at which training first began on this disk."""
        return min(map(_TIME, self.starts), default=0)

    @property
    def last_start(self) -> Start:
        """The record with the current training and settings."""
        return self.starts[-1] if self.starts else Start(0)

    @property
    def paths(self) -> set[str]:
        """The files that the program is known to have written, apart from those in the trainer's checkpoints."""
        return {*self.written, *self.adopted, *self.found, *self.launch.final}

    @property
    def model_dirs(self) -> set[str]:
        """The directories in which a model or tensor file or a trainer's checkpoint was saved once training began."""
        return {*map(parent_of, (self.tensor_files & self.written_in_training) | self.checkpoints)}

    @property
    def max_restore_bytes(self) -> float:
        """The limit on what this host downloads."""
        return math.inf if self.last_start.max_restore_gb is None else self.last_start.max_restore_gb * 1e9

    @property
    def checkpoints(self) -> set[str]:
        """The trainer's checkpoints, except for those of Lightning that are ordinary outputs."""
        return {*self.resumable, *self.only_weights, *self.ever_best}

    @property
    def former_best(self) -> set[str]:
        """The checkpoints that the store no longer needs, because there is a better one."""
        return set() if self.last_start.uploads_all else self.ever_best - {*self.best.values()} - self.only_weights

    def sent(self, name: str) -> FileVersion | None:
        """Return the local version of an output that was last uploaded or downloaded."""
        return self.transfers[name].version if name in self.transfers else None

    def sent_log_bytes(self, name: str) -> int | None:
        """Return the size that a log had in the store when this host last uploaded or downloaded it."""
        return self.log_transfers[name].num_bytes if name in self.log_transfers else None

    def has_outlived(self, deleted_in: Point) -> bool:
        """Return whether the run can no longer go back to before a deletion, as a later checkpoint is complete."""
        return deleted_in < self.newest_stored and not self.lacking(self.newest_stored)

    def lacking(self, checkpoint: Point) -> dict[str, int]:
        """Return those of the `Capture.unstored` files of a checkpoint that this host still hasn't uploaded."""
        unstored = self.captures[checkpoint].unstored if checkpoint in self.captures else {}
        uploaded_ns = {name: self.uploaded[name].mtime_ns for name in unstored if name in self.uploaded}
        return {name: mtime_ns for name, mtime_ns in unstored.items() if uploaded_ns.get(name, -1) < mtime_ns}

    def steps_since(self, time_ns: int) -> list[Step]:
        """Return the steps that were noted at or after a time."""
        return self.steps[bisect.bisect_left(self.steps, time_ns, key=_TIME) :]

    def step_before(self, time_ns: int) -> Step:
        """Return the last step that was noted before a time."""
        position = bisect.bisect_left(self.steps, time_ns, key=_TIME)
        return self.steps[position - 1] if position else Step(0, 0)


def compact(records: Iterable[Record], ctimes_ns: Collection[int], traceless: Collection[str] = ()) -> list[Record]:
    """Return fewer records that lead to the same decisions, given the times at which the host's files last changed.

    Their number follows the number of files that the program has written, and not the length of the run.
    `traceless` has the deleted paths that can be forgotten; see `disk.traceless_paths`.
    """
    latest = dict[object, Record]()
    for record in records:
        latest.pop(key := key_of(record), None)
        latest[key] = record
    steps = sorted((record for record in latest.values() if isinstance(record, Step)), key=_TIME)
    times_ns = sorted(ctimes_ns)
    for step, following in pairwise(steps):
        dates_a_file = bisect.bisect(times_ns, step.time_ns) < bisect.bisect(times_ns, following.time_ns)
        if not dates_a_file and step.has_led == following.has_led and step.step <= following.step:
            del latest[key_of(step)]
    ended = [record for record in latest.values() if isinstance(record, Activity) and record.until_ns]
    for activity in ended[:-MAX_ACTIVITIES]:
        del latest[key_of(activity)]
    forgotten = set[str]()
    for key, record in reversed([*latest.items()]):  # the program may have written such a path again since
        if isinstance(record, Delete) and record.path in traceless:
            forgotten.add(record.path)
        if isinstance(record, Write | Delete | Directory | Finding | Role) and root_of(record.path, forgotten):
            del latest[key]
    return [*latest.values()]


def _with_copied_fields[T](value: T) -> T:
    result = copy.copy(value)
    vars(result).update({name: copy.copy(each) for name, each in vars(value).items()})
    return result
