"""The pure function that decides which files belong in the store, and gives a reason for each file that doesn't."""

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from fnmatch import fnmatch
from typing import NamedTuple

from outlast.launch.outputs.history import History
from outlast.launch.outputs.names import parent_of, root_of, temporary_root, upwards
from outlast.launch.outputs.records import FileVersion

INCOMPLETE_PREFIX = "_begun-"
"""The prefix of a marker that exists while transformers writes a checkpoint. `push_to_hub` skips a leading `_`."""
MAX_LISTED_PER_DIRECTORY = 20
"""If more files of a directory are left out because they are from before training, the directory is listed instead."""
MAX_CREDENTIAL_BYTES = 64 << 10
"""A larger file is too large for a key or a token."""
_TRAINING_STATE = ("optimizer*", "scheduler.pt", "scaler.pt", "rng_state*.pth", "pytorch_model_fsdp.bin")
"""What a checkpoint of transformers contains only in order to resume."""
_UNSTORABLE = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class Reason(StrEnum):
    """Why a file isn't in the store. The store's index has these values."""

    CACHE = "caches and temporary files"
    RESUME = "in the trainer's checkpoints, apart from its best and last model"
    PREPARED = "written before training"
    PRIVATE = "private and written before training"
    OWNER_ONLY = "readable only by their owner"
    LINK = "symbolic links"
    FOREIGN = "overwritten between two launches"
    UNOBSERVED = "written by native code or another program"
    UNATTRIBUTED = "written by native code or another program, which the system doesn't tell apart"
    NAME = "named with control characters or invalid UTF-8"
    LOST = "lost with a host"


UNEXPECTED = (Reason.UNOBSERVED, Reason.UNATTRIBUTED, Reason.OWNER_ONLY, Reason.NAME, Reason.LOST)
"""The reasons that a launch reports, because such a file may be a result."""


class LocalFile(NamedTuple):
    """The state of a file on this host.

    Attributes:
        path: Its absolute path.
        name: Its name among the outputs.
        version: Its size and modification time.
        ctime_ns: The time of its last change. A copy or a rename may keep the modification time, but not this one.
        is_log: Whether it is opened for appending.
        is_link: Whether it is a symbolic link.
        is_private: Whether only its owner has access to it, or to a directory of the program's above it.
        target: The name of the file or directory to which a link leads.
    """

    path: str
    name: str
    version: FileVersion
    ctime_ns: int
    is_log: bool = False
    is_link: bool = False
    is_private: bool = False
    target: str = ""


@dataclass(frozen=True)
class Disk:
    """What a host's disk holds at one time.

    Attributes:
        files: The files that the history names, and those in the trainer's checkpoints.
        run_files: The logs, profiles and samples in the run directory.
        skipped: The names of what has changed beside the program's files, and may be the program's or anyone else's.
        suspects: The same, for what a rank itself may have written; see `native_writes`.
        caches: The directories above the files that have declared themselves caches.
        names: The name of each cache, checkpoint and deleted path in the history, whether or not that exists.
        shared_dirs: The directories that hold all sorts of files, such as the working directory.
    """

    files: Sequence[LocalFile] = ()
    run_files: Sequence[LocalFile] = ()
    skipped: Sequence[str] = ()
    suspects: Sequence[str] = ()
    caches: Collection[str] = ()
    names: Mapping[str, str] = field(default_factory=dict)
    shared_dirs: Collection[str] = ()


@dataclass(frozen=True)
class Selection:
    """What belongs in the store, and what doesn't. All keys and members are names.

    Attributes:
        outputs: The files that belong there.
        prepared: Those of them that are from before training, other than logs.
        for_resume: Those of them that only a trainer needs, in order to resume.
        additions: Those of them that the script has put into a trainer's checkpoints.
        links: The symbolic links among the results, which the index holds in place of files.
        lost: The results in a trainer's checkpoints without which this host has ended training.
        left_out: The other files and directories.
    """

    outputs: dict[str, LocalFile]
    prepared: set[str]
    for_resume: set[str]
    additions: set[str]
    links: dict[str, LocalFile]
    lost: set[str]
    left_out: dict[str, Reason]


def select_outputs(history: History, disk: Disk, is_finished: bool = False) -> Selection:
    """Return which of a host's files belong in the store. `is_finished` says that the program has completed the run."""
    launched_ns = history.launched_ns
    written = [file for file in disk.files if _was_written(file, history, launched_ns)]
    caches = _caches_of(written, history, disk)
    written = [file for file in written if file.path not in caches]
    rules = _Rules(history, disk, written, is_finished)
    outputs = {file.name: file for file in disk.run_files if file.ctime_ns >= launched_ns}
    left_out = dict[str, Reason].fromkeys(disk.skipped, Reason.UNOBSERVED)
    left_out |= dict.fromkeys(disk.suspects, Reason.UNATTRIBUTED)
    for file in written:
        if reason := rules.reason_to_leave_out(file):
            left_out[file.name] = reason
        elif file.is_log or file.name not in outputs:  # a link to a directory may give one file two paths
            outputs[file.name] = file

    # Another host may have written a former best checkpoint, or this one may only have downloaded it.
    former_best = history.former_best - {root_of(file.path, history.ever_best) for file in written}
    left_out |= {disk.names[path]: Reason.RESUME for path in former_best if path in disk.names}
    left_out |= {disk.names[path]: Reason.CACHE for path in (*history.caches, *caches.values()) if path in disk.names}
    lost = {path: disk.names[path] for path in history.launch.lost if path in disk.names}
    left_out |= {name: Reason.LOST for path, name in lost.items() if not rules.is_lost_result(path)}

    return Selection(
        outputs=outputs,
        prepared={name for name, file in outputs.items() if file.path in rules.prepared and not file.is_log},
        for_resume={name for name, file in outputs.items() if rules.is_for_resume(file)},
        additions={name for name, file in outputs.items() if file.path in history.additions},
        links={file.name: file for file in written if file.is_link and file.path not in rules.prepared},
        lost={name for path, name in lost.items() if rules.is_lost_result(path)},
        left_out=_shortened({name: reason for name, reason in left_out.items() if name not in outputs}),
    )


class _Rules:
    """The rules for the files that the program has written. Some depend on what else it has written."""

    def __init__(self, history: History, disk: Disk, written: Sequence[LocalFile], is_finished: bool) -> None:
        self._history = history
        self._is_finished = is_finished
        self._checkpoints = history.checkpoints
        self._best = {*history.best.values()}
        self._foreign = {file.path for file in written if not file.is_log and is_foreign(file, history)}
        self._checkpoint_of = {file.path: root_of(file.path, self._checkpoints) for file in written}

        started_ns = history.started_ns
        ordinary = (file for file in written if not self._checkpoint_of[file.path])
        self.prepared = {file.path for file in ordinary if _is_prepared(file, history, started_ns)}
        """The paths of the files that are from before training."""
        self._private = {file.path for file in written if self._is_private(file)}
        trained = {file.path for file in written if not file.is_link} - self.prepared - self._foreign - self._private
        checkpoints = {checkpoint for path in trained if (checkpoint := self._checkpoint_of[path])}
        results = {path for path in trained if not self._checkpoint_of[path]}
        self._has_saved_model = not history.models.isdisjoint(results)
        self._last = _last_checkpoints(history, checkpoints) if is_finished else set[str]()
        # Until the end, a link such as Lightning's `last.ckpt` moves on to each new checkpoint.
        self._linked = {file.target for file in written if file.is_link} if is_finished else set[str]()

        directories = {*map(parent_of, results | checkpoints)}
        shared = {*disk.shared_dirs}
        self._result_dirs = directories - shared
        self._dirs_beside_results = {above for directory in directories for above in upwards(directory)} - shared
        self._dirs_beside_results |= {*map(parent_of, (results & history.tensor_files) | checkpoints)}

    def reason_to_leave_out(self, file: LocalFile) -> Reason | None:
        """Return why a file doesn't belong in the store, or None if it does."""
        if file.is_link:
            return Reason.LINK
        if file.path in self._foreign:
            return Reason.FOREIGN
        if self._history.launch.final.get(file.path, file.version) != file.version:
            return Reason.UNOBSERVED
        if self.is_for_resume(file) and not self._history.last_start.uploads_all:
            return Reason.RESUME
        if temporary_root(file.path) and (file.path in self._private or file.path in self.prepared):
            return Reason.CACHE
        if file.path in self._private:
            return Reason.PRIVATE if file.path in self.prepared else Reason.OWNER_ONLY
        if file.path in self.prepared and not self._belongs_to_result(file):
            return Reason.PREPARED
        return Reason.NAME if _UNSTORABLE.search(file.name) else None

    def is_for_resume(self, file: LocalFile) -> bool:
        """Return whether a file is in a trainer's checkpoint, and serves only for resuming."""
        checkpoint = self._checkpoint_of.get(file.path)
        if not checkpoint or checkpoint in self._history.only_weights or file.path in self._history.additions:
            return False
        if checkpoint in self._last and not self._has_saved_model:
            return False
        checkpoint_name = file.name.removesuffix(file.path.removeprefix(checkpoint))
        is_linked = file.name in self._linked or checkpoint_name in self._linked
        is_wanted = checkpoint in self._last or checkpoint in self._best or is_linked
        return not (is_wanted and _is_part_of_model(file.path, checkpoint))

    def _belongs_to_result(self, file: LocalFile) -> bool:
        """Return whether a file from before training is needed too, as a tokenizer beside the model is."""
        if file.is_log or file.name in self._history.transfers:
            return True
        return parent_of(file.path) in self._dirs_beside_results or bool(root_of(file.path, self._result_dirs))

    def _is_private(self, file: LocalFile) -> bool:
        """Return whether a file's mode keeps it on this host. safetensors and `tempfile` give that to every file."""
        history = self._history
        if not file.is_private or file.path in history.tensor_files or file.path in history.renamed:
            return False
        # The audit hook has the last word on what it sees, and on a library's cache, where that renews its token.
        is_observed = file.path in history.written or root_of(file.path, history.caches | history.excluded)
        if file.path in history.natively_renamed and not is_observed:
            return False
        if file.version in (history.adopted.get(file.path), history.sent(file.name)):
            return False
        # The program is about to rename such a file, or to delete it.
        is_transient = file.path in history.unique_files and not (self._is_finished or temporary_root(file.path))
        return file.version.num_bytes <= MAX_CREDENTIAL_BYTES or file.path in self.prepared or is_transient

    def is_lost_result(self, lost_path: str) -> bool:
        """Return whether a lost checkpoint is a result. The last one isn't if the script saves a model itself."""
        lost = self._history.launch.lost[lost_path]
        is_last_training = lost.training == max((start.training for start in self._history.starts), default=1)
        return lost.kind == "lost best" or (self._is_finished and is_last_training and not self._has_saved_model)


def _was_written(file: LocalFile, history: History, launched_ns: int) -> bool:
    """Return whether a file has changed since the first launch, or is known to be the run's in another way."""
    if file.path.rpartition("/")[2].startswith(INCOMPLETE_PREFIX):
        return False
    if history.foreign.get(file.path) == file.version:
        return False
    # The disk's clock may lag behind the host's.
    return file.ctime_ns >= launched_ns or file.path in history.launch.replaced or file.path in history.adopted


def _caches_of(files: Sequence[LocalFile], history: History, disk: Disk) -> dict[str, str]:
    """Return the cache of each file that is in one, unless the file lies with a model that was saved there."""
    model_dirs = history.model_dirs if disk.caches else set[str]()
    roots = {*disk.caches, *model_dirs}
    innermost = {file.path: root_of(file.path, roots) for file in files if parent_of(file.path) not in model_dirs}
    return {path: root for path, root in innermost.items() if root and root in disk.caches}


def _is_prepared(file: LocalFile, history: History, started_ns: int) -> bool:
    """Return whether a file is from before training. A restarted script writes such a file again."""
    if file.path in history.written_in_training or file.path in history.adopted:
        return False
    if file.path in history.preparing:
        return True
    if file.path in history.prepared:
        return file.version == history.prepared[file.path]
    return file.ctime_ns < started_ns


def is_foreign(file: LocalFile, history: History) -> bool:
    """Return whether a file was last written while this run had no launcher here, so that it may be another run's."""
    if history.foreign.get(file.path) == file.version:
        return True
    if file.path in history.launch.replaced or history.adopted.get(file.path) == file.version:
        return False
    # Mounting a volume can change one of these times, and copying a file can keep the other.
    earlier_ns, later_ns = sorted((file.ctime_ns, file.version.mtime_ns))
    was_idle = any(each.idle_from_ns < earlier_ns and later_ns < each.idle_until_ns for each in history.launches)
    return was_idle or file.ctime_ns < history.launched_ns


def _last_checkpoints(history: History, existing: Collection[str]) -> set[str]:
    """Return the resumable checkpoints of the last step in each directory, among the existing ones."""
    paths = [path for path in history.resumable if path in existing]
    newest = {parent_of(path): path for path in paths}
    steps = history.resumable
    same_step = {path for path in paths if steps[path] is not None and steps[path] == steps[newest[parent_of(path)]]}
    return same_step | {*newest.values()}


def _is_part_of_model(path: str, checkpoint: str) -> bool:
    entry = path.removeprefix(checkpoint).removeprefix("/").partition("/")[0]  # empty if the checkpoint is one file
    return not any(fnmatch(entry, pattern) for pattern in (".*", *_TRAINING_STATE))


def _shortened(left_out: Mapping[str, Reason]) -> dict[str, Reason]:
    """Return the left-out files with the directories of a dataset in place of its files."""
    counts = Counter(parent_of(name) for name, reason in left_out.items() if reason is Reason.PREPARED)
    shortened = dict[str, Reason]()
    for name, reason in left_out.items():
        is_one_of_many = reason is Reason.PREPARED and counts[parent_of(name)] > MAX_LISTED_PER_DIRECTORY
        shortened[f"{parent_of(name) or '.'}/" if is_one_of_many else name] = reason
    return shortened
