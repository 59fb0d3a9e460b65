"""The records of a host's journal, and their form as lines of JSON.

A `path` is absolute, a `name` is relative to `STORE/outputs`, and a `time_ns` is a Unix time in nanoseconds.
"""

import json
import time
from collections.abc import Collection, Hashable, Iterable, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, get_args

from outlast.core.events.rollback_log import Rollback

Point = tuple[int, int]
"""The number of one of the program's trainings, and how many of its steps have been committed."""
NO_POINT: Point = (0, 0)


class FileVersion(NamedTuple):
    """The size and the modification time of a file."""

    num_bytes: int
    mtime_ns: int


def version_of(path: Path | str) -> FileVersion | None:
    """Return a file's size and modification time, or None if there is no such file."""
    with suppress(OSError):
        status = Path(path).stat()
        return FileVersion(status.st_size, status.st_mtime_ns)
    return None


@dataclass(frozen=True)
class OutputVersion:
    """One version of an output.

    Attributes:
        time_s: The Unix time at which this version was uploaded or listed, which orders the versions.
        step: A step that had been committed when the file was written, and at least that of the newest checkpoint then.
        rollbacks: The keys of the rollbacks that were known then.
        num_bytes: The file's size.
        mtime_ns: Its modification time on the host that wrote it.
        hash: A hash of its contents, if it was uploaded by a later release than 0.6.0.
        first_step: The `step` of the file's first version, if that is known.
        local_hash: A hash of the host's own file, if the store has a redacted copy.
    """

    time_s: float
    step: int = 0
    rollbacks: Collection[str] = ()
    num_bytes: int = 0
    mtime_ns: int = 0
    hash: str = ""
    first_step: int | None = None
    local_hash: str = ""

    def is_copy_of(self, file_hash: str) -> bool:
        """Return whether this version was uploaded from a file with a hash."""
        return file_hash in (self.hash, self.local_hash)

    def existed_at(self, step: float) -> bool:
        """Return whether the program had written this version or an earlier one when a step was committed."""
        return self.step < step or (self.first_step is not None and self.first_step < step)

    @property
    def file_version(self) -> FileVersion:
        """The version of the file on the host that wrote it."""
        return FileVersion(self.num_bytes, self.mtime_ns)

    def discarded_by(self, rollbacks: Iterable[Rollback]) -> Rollback | None:
        """Return a rollback to a point before this version was written, or None."""
        later = (each for each in rollbacks if each.discards_outputs and self.step >= each.step)
        return next((each for each in later if each.machine not in self.rollbacks), None)

    def to_list(self) -> list[Any]:
        """Return the fields that all releases can read, in order. `astuple` would be slow for a large index."""
        return [self.time_s, self.step, self.rollbacks, self.num_bytes, self.mtime_ns]


# What the program does ---------------------------------------------------------------------------

WriteKind = Literal["file", "log", "tensors", "model", "renamed"]


@dataclass(frozen=True)
class Write:
    """The program is about to write a file.

    Attributes:
        path: The file.
        kind: A "log" is opened for appending. A "model" is a module, its state dict or a safetensors file, and
            "tensors" is anything else that `torch.save` writes. A "renamed" file has the mode that `tempfile` gave it.
        in_training: Whether training has begun in that process. Releases up to 0.5.0 didn't record that.
        replaces: Whether none of the file's earlier contents remain.
        time_ns: When tensors or a model are saved, which makes each save a new record.
        is_unique: Whether `tempfile` has chosen that path.
        is_owned: Whether this write makes the file the run's. Releases up to 0.7.0 didn't record that.
    """

    path: str
    kind: WriteKind = "file"
    in_training: bool | None = True
    replaces: bool = False
    time_ns: int = 0
    is_unique: bool = False
    is_owned: bool = False


@dataclass(frozen=True)
class Delete:
    """The program is about to delete a file or a directory, after training has begun.

    Attributes:
        path: The file or directory.
        is_unique: Whether `tempfile` has chosen that path, so that no other host has stored anything under it.
        training: With `step`, the `Point` that the run has reached.
        step: See `training`.
        time_s: The Unix time.
    """

    path: str
    is_unique: bool = False
    training: int = 1
    step: int = 0
    time_s: float = field(default_factory=time.time)

    @property
    def point(self) -> Point:
        """The point that the run had reached."""
        return self.training, self.step

    def precedes(self, version: OutputVersion | None) -> bool:
        """Return whether a stored version was written after this deletion, as by a later leader."""
        return version is not None and version.step > self.step and version.time_s > self.time_s


@dataclass(frozen=True)
class Directory:
    """The program uses a directory.

    Attributes:
        path: The directory.
        kind: Outputs may be restored into one that the program has "named". A "new" one was also absent or empty when
            the program created it. Nothing in a "cache" is observed.
        checkpoint_pattern: An absolute glob pattern for the trainer's checkpoints in it, if it has those.
        is_created: Whether it was absent, and not only empty. Releases up to 0.7.0 didn't record that.
        in_training: Whether training has begun in that process.
    """

    path: str
    kind: Literal["named", "new", "cache"] = "named"
    checkpoint_pattern: str = ""
    is_created: bool = False
    in_training: bool = False


@dataclass(frozen=True)
class Checkpoint:
    """A file or a directory is one of the checkpoints of the program's trainer. Several kinds may apply to it.

    Attributes:
        path: The checkpoint.
        kind: The trainer could resume from a "resumable" one, and one that has "only weights" is a result. The "best"
            one replaces the previous one of its training and callback, and is "irreplaceable" if no other host could
            rebuild it. The "lost" kinds say that this launch has ended training without a file of the best checkpoint
            or, if there is none, of the last one. An "addition" is a file that the script has put into a checkpoint.
        step: The step of a resumable checkpoint. Releases up to 0.4.0 didn't record it.
        training: The number of the program's training, for a best or lost checkpoint.
        callback: The key of the callback that names a best checkpoint, if the trainer has such callbacks.
    """

    path: str
    kind: Literal["resumable", "only weights", "best", "irreplaceable", "lost best", "lost last", "addition"]
    step: int | None = None
    training: int = 1
    callback: str = ""


@dataclass(frozen=True)
class Finding:
    """What outlast has found out about one version of a local file.

    Attributes:
        path: The file.
        kind: A "prepared" file was like this when training began. An "adopted" one is this run's, although no launch
            on this disk wrote it. An "outdated" one has a newer version that this launch hasn't downloaded.
            `discovery` has "found" one in a directory of the program's own, or one "nearby", which counts only once
            the program has exited. It has "skipped" one that may be anyone's. A "final" file was like this at that
            exit. An "excluded" file or directory isn't searched, because it is a library's or the launcher's.
            The program has "closed" a log like this, or without a version, has opened it again. A "foreign" file is
            somebody else's, although its times no longer show that, because outlast has renamed it.
            `native_writes` has seen a rank write a "native" file, or put a "renamed" one in place. It couldn't tell who
            has written an "unattributed" one, which is a "suspect" if `discovery` has skipped it.
        version: The file's version, or None if there was no such file or the kind needs none.
    """

    path: str
    kind: (
        Literal["prepared", "adopted", "foreign", "outdated", "closed"]
        | Literal["found", "nearby", "skipped", "suspect", "final", "excluded"]
        | Literal["native", "renamed", "unattributed"]
    )
    version: FileVersion | None


@dataclass(frozen=True)
class Role:
    """What a path means for a restart; see `restarts/ownership.py`.

    Attributes:
        path: The file or directory.
        kind: A "result" is this run's and has changed during training, whatever a later start does with it. The program
            has "consulted" a file from before training, by looking for it or reading it. An "original" is a file that
            it has read before replacing it. The changes of an "unordered" file have no place among the checkpoints.
            Others write a "shared" file too. A "consumed" one was there before the run, until the code before training
            deleted it.
    """

    path: str
    kind: Literal["result", "consulted", "original", "unordered", "shared", "consumed"]


@dataclass(frozen=True)
class Rename:
    """The code before training is about to rename a file or a directory that was there before the run.

    Attributes:
        source: The path at which the first start found it.
        target: Its new path.
        inode: Identifies it.
        is_reversed: Whether the launcher is instead about to move it back, for another start.
    """

    source: str
    target: str
    inode: int
    is_reversed: bool = False


# How the run proceeds ----------------------------------------------------------------------------


@dataclass(frozen=True)
class Launch:
    """A launcher has begun. No launcher was running between the two other times, which are by the disk's clock.

    Releases up to 0.7.0 didn't record its working directory and its run directory.
    """

    time_ns: int
    idle_from_ns: int = 0
    idle_until_ns: int = 0
    cwd: str = ""
    run_dir: str = ""


@dataclass(frozen=True)
class Finished:
    """A launch has completed the run."""


@dataclass(frozen=True)
class FilesStored:
    """The store has a checkpoint, and the versions that its manifest names."""

    training: int
    step: int


@dataclass(frozen=True)
class Arrived:
    """This host has given the files a checkpoint's versions. They supersede all uploads up to a Unix time."""

    time_s: float


@dataclass(frozen=True)
class Preparation:
    """A rank of a group is about to run the program, whose part before training lasts until that group's `Start`.

    A second record says that this part `is_unobserved` from now on, because it writes too many files.
    """

    time_ns: int
    group: int
    is_unobserved: bool = False


@dataclass(frozen=True)
class Trained:
    """The last step of a training was made at this time, and this host runs the code after it."""

    time_ns: int


@dataclass(frozen=True)
class Activity:
    """The program's native code or child processes may write files in a period; see `activity`.

    Attributes:
        time_ns: Its beginning.
        until_ns: Its end, or 0 until a second record gives that.
        min_bytes: The size of the smallest file that counts.
    """

    time_ns: int
    until_ns: int = 0
    min_bytes: int = 0

    def covers(self, time_ns: int, num_bytes: int) -> bool:
        """Return whether a file of some size that has changed at a time counts as the program's."""
        has_ended = 0 < self.until_ns < time_ns
        return self.time_ns <= time_ns and not has_ended and num_bytes >= self.min_bytes


@dataclass(frozen=True)
class Start:
    """A rank has begun to train at a step, with the settings `upload_trainer_checkpoints` and `max_restore_gb`.

    `has_other_hosts` says that the lead may move to a group on another host.
    """

    time_ns: int
    training: int = 1
    uploads_all: bool = False
    max_restore_gb: float | None = None
    group: int = 0
    rank: int = 0
    step: int = 0
    has_other_hosts: bool = False


@dataclass(frozen=True)
class Step:
    """The files that are written after a time come after a step.

    Attributes:
        time_ns: That time.
        step: That step.
        rollbacks: The keys of the rollbacks that were known.
        has_led: Whether this host has led the steps since the previous such record.
    """

    time_ns: int
    step: int
    rollbacks: Collection[str] = ()
    has_led: bool = True


@dataclass(frozen=True)
class Capture:
    """The leader takes one of outlast's checkpoints, or has uploaded it.

    Attributes:
        training: The number of the program's training.
        step: The checkpoint's step.
        unstored: The name of each model or tensor file that the store lacks when it is taken -> its modification time.
        is_stored: Whether this record is the one after the upload.
    """

    training: int
    step: int
    unstored: Mapping[str, int] = field(default_factory=dict)
    is_stored: bool = False


@dataclass(frozen=True)
class Leader:
    """Whether a rank was the first of the leader group when it last committed a step."""

    rank: str
    leads: bool


@dataclass(frozen=True)
class Takeover:
    """This host has fetched the files of earlier leaders on other hosts, in order to lead.

    Attributes:
        time_s: The Unix time, which is later than that of any earlier host's takeover.
        lacking: The stored logs that it hasn't got, or None if the download has failed.
    """

    time_s: float
    lacking: Collection[str] | None = None


@dataclass(frozen=True)
class Behind:
    """Whether a follower lacked some of the stored outputs, other than logs, when it last looked."""

    is_behind: bool


@dataclass(frozen=True)
class Overtaken:
    """Another launch had this host's steps already. If that `has_finished` the run, this launch replaces no output."""

    time_ns: int
    has_finished: bool = False


@dataclass(frozen=True)
class Sources:
    """The code and the command that a rank runs, or with which a launch has finished the run.

    Attributes:
        hashes: The name of each of the program's source files -> a hash of its contents.
        arguments: The program's arguments; see `script_arguments.describe_arguments`. Empty if they are unknown.
        allow_change: The launch's setting of that name.
        published_s: The Unix time at which the launcher has published the results, or 0.
        rank: The rank, named as in `Leader`.
    """

    hashes: Mapping[str, str]
    arguments: Mapping[str, Any] = field(default_factory=dict)
    allow_change: Collection[str] = ()
    published_s: float = 0.0
    rank: str = ""


# What the store has ------------------------------------------------------------------------------


@dataclass(frozen=True)
class Transfer:
    """The store has a version of a local file.

    Attributes:
        name: The output's name.
        version: The local file's version.
        ctime_ns: The time of its last change by the disk's clock, or 0 if that is unknown.
        uploaded: The entry for the index, if this host has uploaded the file and it is no log.
        downloaded_s: The `time_s` of the index's entry, if this host has downloaded the file and it is no log.
    """

    name: str
    version: FileVersion | None
    ctime_ns: int = 0
    uploaded: OutputVersion | None = None
    downloaded_s: float | None = None


@dataclass(frozen=True)
class LogTransfer:
    """The store has the first bytes of a log, which have this hash. This host has uploaded or downloaded them.

    If a resume has since cut the log, the first `cut_bytes` of them remain, and have the hash `cut_hash`.
    """

    name: str
    num_bytes: int
    hash: str
    is_download: bool = False
    cut_bytes: int = 0
    cut_hash: str = ""


@dataclass(frozen=True)
class Removal:
    """The index has listed an output as deleted since a Unix time, with the `Point` of the program's deletion.

    It has none if only the store can do without the file.
    """

    name: str
    time_s: float
    training: int = 0
    step: int = 0


@dataclass(frozen=True)
class Abandoned:
    """The run has gone back to before an awaited version with this `OutputVersion.time_s` was written."""

    name: str
    time_s: float


@dataclass(frozen=True)
class Indexed:
    """The index lists this host's uploads up to the one with this `OutputVersion.time_s`."""

    time_s: float


Record = (
    (Write | Delete | Directory | Checkpoint | Finding | Role | Rename | Activity)
    | (Finished | FilesStored | Arrived | Behind)
    | (Launch | Preparation | Start | Trained | Step | Capture | Leader | Takeover | Overtaken | Sources)
    | (Transfer | LogTransfer | Removal | Abandoned | Indexed)
)
_TYPES = {each.__name__: each for each in get_args(Record)}
_NESTED = {"version": FileVersion, "uploaded": OutputVersion}


def key_of(record: Record) -> Hashable:
    """Return a value that two records share if the later one makes the earlier one redundant."""
    match record:
        case Write() if record.time_ns:
            return replace(record, time_ns=0)
        case Capture():
            return Capture, record.training, None if record.is_stored else record.step
        case Delete():
            return Delete, record.path
        case Takeover() | Indexed() | FilesStored() | Arrived() | Behind():
            return type(record)
        case Checkpoint():
            return Checkpoint, record.path, record.kind, record.training, record.callback
        case Finding():
            return Finding, record.path, record.kind
        case Rename():
            return Rename, record.inode
        case Step():
            return Step, record.time_ns
        case Activity():
            return Activity, record.time_ns
        case Leader():
            return Leader, record.rank
        case Sources():
            return Sources, record.published_s, record.rank
        case Transfer():
            return Transfer, record.name, record.uploaded is None, record.downloaded_s is None
        case LogTransfer() | Removal() | Abandoned():
            return type(record), record.name
        case _:
            return record


def encode(record: Record) -> str:
    """Return a record as one line, without its line break."""
    return json.dumps({"is": type(record).__name__, **vars(record)}, default=astuple, separators=(",", ":"))


def decode(values: Mapping[str, Any]) -> Record:
    """Return the record that a line's JSON describes. Raises `KeyError` or `TypeError` if there is none."""
    fields = {name: value for name, value in values.items() if name != "is"}
    for name, nested_type in _NESTED.items():
        if fields.get(name):
            fields[name] = nested_type(*fields[name])
    return _TYPES[values["is"]](**fields)
