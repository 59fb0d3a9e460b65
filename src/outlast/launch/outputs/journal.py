"""The file to which the processes of one host append their `records`.

A full disk must lose no record. So the launcher also keeps a file in memory, which takes the records from the first one
that the disk has rejected, until the launcher has rewritten the journal with them.
"""

import json
import os
import socket
import tempfile
import threading
import time
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import cache
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple

import xxhash

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.config.context.placement import Local
from outlast.config.context.rank_plan import OutputLocation
from outlast.core.store.run_id import read_run_id
from outlast.launch.outputs import migrations
from outlast.launch.outputs.history import History, compact
from outlast.launch.outputs.names import SHARED_MEMORY
from outlast.launch.outputs.records import (
    Delete,
    Directory,
    Finding,
    Launch,
    Point,
    Preparation,
    Record,
    Start,
    Write,
    decode,
    encode,
    key_of,
    version_of,
)
from outlast.utils.files.atomic_fs import unique_suffix, write_atomic
from outlast.utils.files.file_lock import file_lock
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.log import logger

LOCK_TIMEOUT_S = 120.0
"""The longest wait for another process of this host that is copying outputs."""
REWRITE_TIMEOUT_S = 10.0
"""The longest time for which a rewrite of the journal and any other use of it wait for each other."""
HEARTBEAT_S = 1.0
"""The interval at which a running launcher updates its journal's modification time."""
_MAX_NEIGHBORS = 10_000
"""The number of entries beside a run directory that are examined for other runs. They may be a dataset's."""
CLOCK_TICK_NS = 20_000_000
"""The time by which the disk's coarse clock may lag behind."""
_REWRITTEN = "# rewritten "
"""The beginning of a rewritten journal, whose first line tells it from its predecessors."""
MAX_PREPARED = 1000
"""A process records only so many of its first files before training, and as many of its last, as it may be unpacking a
dataset. `discovery` finds the others if they lie with the results."""

_noted = dict[Hashable, Record]()
_num_prepared = count()
_last_prepared = deque[Record](maxlen=MAX_PREPARED)
_point: Point = (1, 0)


class Journal(OutputLocation):
    """One host's journal for one store."""

    @classmethod
    def create(
        cls, store: str, run_dir: str, cwd: str, exclude: Iterable[str] = (), is_private: bool = False
    ) -> "Journal":
        """Return a launcher's journal, with a file in memory that lasts as long as this process."""
        overflow = ""
        try:
            overflow = f"/proc/{os.getpid()}/fd/{_open_in_memory()}"
        except OSError as e:
            logger.warning(
                f"warning: cannot create a file in {SHARED_MEMORY} ({e.strerror}), so the store will lack the files "
                f"that the script writes while the disk of {run_dir} is full; keep space free there"
            )
        paths = {os.path.normpath(Path(cwd, Path(path).expanduser())) for path in exclude if path}
        return cls(store, run_dir, cwd, is_private, overflow, tuple(sorted({*paths, *map(os.path.realpath, paths)})))

    @classmethod
    def of_this_rank(cls) -> "Journal | None":
        """Return the journal of this process's launcher, if that copies outputs."""
        journal = cls.of_this_program()
        return journal if journal and journal.store else None

    @classmethod
    def of_this_program(cls) -> "Journal | None":
        """Return the journal of this process's launcher, even if the run has no store."""
        location = launch_context.plan.files or launch_context.plan.outputs
        return cls(**vars(location)) if location else None

    @property
    def file(self) -> Path:
        """The journal's path. Hosts that share a run directory may still have separate disks."""
        host = "" if self.is_shared else socket.gethostname()
        key = xxhash.xxh3_64_hexdigest(ascii((self.store, self.cwd, host)).encode())
        return Path(self.run_dir, "written", f"{key}.jsonl")

    @property
    def has_overflowed(self) -> bool:
        """Whether some records are only in memory."""
        with suppress(OSError):
            return bool(self.overflow and Path(self.overflow).stat().st_size)
        return False

    @own_writes()
    def note(self, *records: Record) -> None:
        """Append records. This never fails, because that would stop training."""
        # The first line break ends a line that a kill or a full disk has cut off.
        data = "".join(f"\n{encode(record)}" for record in records).encode() + b"\n"
        with self._between_rewrites(is_alone=self.is_shared):  # appending isn't atomic on NFS
            is_on_disk = not self.has_overflowed and _append(self.file, data)
            if not is_on_disk and self.overflow:
                _append(Path(self.overflow), data)

    def note_launch(self) -> None:
        """Record that a launcher has begun, and since when none was running."""
        idle_ns = 0, 0
        with suppress(OSError):
            ended_ns = self.file.stat().st_mtime_ns + round(2e9 * HEARTBEAT_S)
            self.file.touch()
            idle_ns = ended_ns, self.file.stat().st_mtime_ns
        consoles = (os.path.realpath(f"/proc/self/fd/{number}") for number in (1, 2))
        excluded = (Finding(path, "excluded", None) for path in (self.store, *filter(os.path.isfile, consoles)) if path)
        self.note(Launch(time.time_ns(), *idle_ns, self.cwd, self.run_dir), *excluded)

    def read(self) -> History:
        """Return what the records add up to. A process parses each of them only once."""
        with self._between_rewrites(), _reader_of(self.file, self.overflow).updated() as reader:
            return reader.history.snapshot()

    def neighbors(self, since_ns: int = 0, run_id: str = "") -> Iterator["Neighbor"]:
        """Yield each other journal that has changed since a time, in this run directory or in one beside it.

        Args:
            since_ns: That time.
            run_id: The run's id, in case this directory doesn't have it yet.
        """
        run_id = run_id or read_run_id(Path(self.run_dir))
        run_dirs = {self.run_dir}
        for parent in (Path(self.run_dir).parent, Path(self.cwd, "runs")):
            with suppress(OSError), os.scandir(parent) as entries:
                run_dirs.update(entry.path for entry in islice(entries, _MAX_NEIGHBORS) if entry.is_dir())
        for run_dir in run_dirs:
            with suppress(OSError):  # it may be another user's
                for file in Path(run_dir, "written").glob("*.jsonl"):
                    is_here = Path(run_dir).samefile(self.run_dir)
                    if (changed_ns := file.stat().st_mtime_ns) >= since_ns and not (
                        is_here and file.name == self.file.name
                    ):
                        is_same_run = is_here or (bool(run_id) and read_run_id(Path(run_dir)) == run_id)
                        yield Neighbor(file, changed_ns, is_same_run)

    def rewrite(self, ctimes_ns: Collection[int], traceless: Collection[str] = ()) -> None:
        """Replace the journal with all records, after `history.compact`. Raises `OSError` if the disk is full."""
        with self.lock("journal", REWRITE_TIMEOUT_S), _reader_of(self.file, self.overflow).updated() as reader:
            lines = [f"{_REWRITTEN}{unique_suffix()}", *map(encode, compact(reader.records, ctimes_ns, traceless))]
            write_atomic(self.file, "\n".join(lines) + "\n")
            if self.has_overflowed:
                os.truncate(self.overflow, 0)

    @own_writes()
    def lock_file(self, job: str) -> Path:
        """Return the file that a process of this host locks during a job. This creates its directory."""
        with suppress(OSError):
            self.file.parent.mkdir(exist_ok=True)
        return self.file.with_suffix(f".{job}.lock")

    @contextmanager
    def lock(self, job: str, timeout_s: float = LOCK_TIMEOUT_S) -> Iterator[None]:
        """Context manager in which no other thread or process does the same job, so that no older copy follows."""
        with file_lock(self.lock_file(job), timeout_s) as is_held:
            if not is_held:
                raise TimeoutError(f"another process has held {self.lock_file(job)} for {timeout_s:g} s")
            yield

    @contextmanager
    def _between_rewrites(self, is_alone: bool = False) -> Iterator[None]:
        with ExitStack() as stack:
            with suppress(OSError):  # then no rewrite can take the lock either
                stack.enter_context(file_lock(self.lock_file("journal"), REWRITE_TIMEOUT_S, is_shared=not is_alone))
            yield


class Neighbor(NamedTuple):
    """Another journal on this disk.

    Attributes:
        file: Its path.
        changed_ns: The last time at which its launcher was running.
        is_same_run: Whether it is from another launch of this run, or from another of its hosts.
    """

    file: Path
    changed_ns: int
    is_same_run: bool

    @property
    def run_dir(self) -> str:
        """Its run directory."""
        return os.path.realpath(self.file.parent.parent)

    @property
    def history(self) -> History:
        """What its records add up to."""
        with suppress(OSError), _reader_of(self.file, "").updated() as reader:
            return reader.history.snapshot()
        return History()

    @property
    def cwd(self) -> str:
        """The working directory of its program, if that is known."""
        return next((launch.cwd for launch in self.history.launches), "")

    def has_moved_to(self, cwd: str) -> bool:
        """Return whether that directory has since been moved or copied to another, with the run directory in it."""
        launch = next(iter(self.history.launches), Launch(0))
        if not (launch.run_dir and Path(launch.run_dir).is_relative_to(launch.cwd)):
            return False
        return Path(cwd, Path(launch.run_dir).relative_to(launch.cwd)) == Path(self.run_dir)


def _open_in_memory() -> int:
    """Return the descriptor of a new file in memory, which has no name."""
    with suppress(AttributeError, OSError):  # not every Python and kernel has the call
        return os.memfd_create("outlast-journal")
    with tempfile.TemporaryFile(dir=SHARED_MEMORY) as file:
        return os.dup(file.fileno())


def set_point(point: Point) -> None:
    """Set the point of the run with which `note` records this rank's deletions."""
    global _point
    _point = point


def note(record: Record, may_be_forgotten: bool = False) -> bool:
    """Add a record to this rank's journal, if there is one and the record is new. Return whether it was added.

    A record that `may_be_forgotten` by a compaction always counts as new.
    """
    if isinstance(record, Write) and record.kind in ("tensors", "model"):
        record = replace(record, time_ns=time.time_ns())
    elif isinstance(record, Delete):
        record = replace(record, training=_point[0], step=_point[1])
    if _noted.get(key := key_of(record)) == record or not (journal := Journal.of_this_program()):
        return False
    if not launch_context.has_begun and _may_be_dataset(record) and (number := next(_num_prepared)) >= MAX_PREPARED:
        if number == MAX_PREPARED:
            journal.note(Preparation(time.time_ns() - CLOCK_TICK_NS, launch_context.group, is_unobserved=True))
        _last_prepared.append(record)
        return False
    if not may_be_forgotten:
        _noted[key] = record
    journal.note(record)
    return True


def note_training_start(config: Settings, rank: int, step: int) -> None:
    """Record that training begins. Every rank calls this, because a group's hosts have separate journals."""
    set_point((launch_context.training, step))
    if not (journal := Journal.of_this_program()):
        return
    start = Start(
        time.time_ns(),
        launch_context.training,
        uploads_all=config.checkpoint.upload_trainer_checkpoints == "all",
        max_restore_gb=config.checkpoint.max_restore_gb,
        group=launch_context.group,
        rank=rank,
        step=step,
        has_other_hosts=not isinstance(launch_context.plan.placement, Local),
    )
    note_last_prepared(journal)
    journal.note(start, *(Finding(path, "prepared", version_of(path)) for path in journal.read().preparing))


def note_last_prepared(journal: Journal) -> None:
    """Add the records that `MAX_PREPARED` has held back, because training begins."""
    if _last_prepared:
        journal.note(*_last_prepared)
        _last_prepared.clear()


def _may_be_dataset(record: Record) -> bool:
    if isinstance(record, Directory):
        return record.kind != "cache" and not record.checkpoint_pattern
    return isinstance(record, Write) and record.kind in ("file", "tensors")


def _append(path: Path, data: bytes) -> bool:
    with suppress(OSError):
        with path.open("ab") as file:
            file.write(data)
        return True
    return False


class _Reader:
    """Follows a journal and its file in memory. It keeps the records of a journal that somebody has deleted."""

    def __init__(self, file: Path, overflow: str) -> None:
        self._file = file
        self._overflow = overflow
        self._lock = threading.RLock()  # the program's signal handler may write a file
        self._beginning = b""
        self._forget()

    def _forget(self) -> None:
        self.records = list[Record]()
        self.history = History()
        self._offset = self._overflow_offset = 0

    @contextmanager
    def updated(self) -> Iterator["_Reader"]:
        """Context manager in which this object has all records, and no other thread uses it."""
        with self._lock:
            with suppress(FileNotFoundError, NotADirectoryError), self._file.open("rb") as file:
                beginning = file.readline() + file.readline()  # an appended record follows a line break
                if beginning != self._beginning:
                    self._beginning = beginning
                    self._offset = 0
                    if beginning.startswith(_REWRITTEN.encode()):
                        self._forget()
                file.seek(self._offset)
                self._offset += self._add(file.read())
            if self._overflow:
                with suppress(OSError), Path(self._overflow).open("rb") as file:
                    file.seek(self._overflow_offset)
                    self._overflow_offset += self._add(file.read())
            yield self

    def _add(self, data: bytes) -> int:
        """Apply the complete lines of some data, and return their size."""
        data = data[: data.rfind(b"\n") + 1]
        records = []
        legacy_lines = []
        for line in filter(None, data.splitlines()):
            with suppress(ValueError, TypeError, KeyError, AttributeError):  # cut off, or from a later release
                if isinstance(values := json.loads(line), list):
                    legacy_lines.append(values)
                else:
                    records.append(decode(values))
        for record in (*migrations.convert(legacy_lines), *records):
            self.records.append(record)
            self.history.add(record)
        return len(data)


_reader_of = cache(_Reader)
os.register_at_fork(after_in_child=_reader_of.cache_clear)  # another thread may have held a reader's lock
