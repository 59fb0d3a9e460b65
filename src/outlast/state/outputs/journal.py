"""The file in which the processes of one host note what they have written, and what the store has received.

Each line is a JSON list of a kind, a key and a value. The keys of the first kinds are absolute paths.

    file, log, weights    was opened for writing, was opened for appending, or was saved by torch or safetensors
    overwritten           was written from its beginning in this launch, after training began
    directory             was absent or empty when the program created it
    place                 is a directory that the program has named, into which logs may be restored
    resumable             is a file or directory from which the program's trainer could resume -> its step
    best                  is the directory of a best checkpoint -> the number of its training; the last one counts
    checkpoint pattern    is a glob pattern for the trainer's checkpoints
    adopted               is this run's, although no launch on this disk wrote it -> its size and modification time
    absent                has a newer version that this launch hasn't downloaded -> the same of the local file, or None
    lost                  is in a checkpoint that this launch has ended without -> whether it is the best; its training
    deleted               was deleted in this launch, after training began
    launch, start         the time in nanoseconds at which a launcher or training began -> the training's number
    idle                  a time from which no launcher was running -> the time at which the next one began
    setting               the name of a setting -> its value
    leads                 a rank -> whether it was the leader's first when it last committed a step in this launch
    superseded            the time at which this launch found that another host had finished the run without it
    overtaken             a time at which the groups were killed, because another launch had their steps already
    sent                  a name in the store -> the size and modification time of the file that was uploaded
    appended              a name in the store -> the size and hash of the part of a log that the store has
    removed               a name in the store -> the Unix time at which it was first listed as deleted
    stored                a name in the store -> the `index.OutputVersion` that this host has uploaded
    restored              a name in the store -> the `time_s` of the version that this host has downloaded
    step                  a time -> the run's step then, and the keys of the rollbacks that were known
    skipped               such a time, if another host may have led the steps up to it
"""

import json
import socket
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import astuple
from pathlib import Path
from typing import Any

import xxhash

from outlast.config.launch_context import launch_context
from outlast.config.rank_plan import OutputLocation
from outlast.utils.file_lock import file_lock

LOCK_TIMEOUT_S = 120.0
"""The longest wait for another process of this host that is copying outputs."""
HEARTBEAT_S = 1.0
"""The interval at which a running launcher updates its journal's modification time."""

Records = defaultdict[str, dict[Any, Any]]
"""Kind -> key -> its last value. The keys are in the order of their last records."""
_noted = dict[object, object]()


class Journal(OutputLocation):
    """One host's journal for one store."""

    @classmethod
    def at(cls, location: OutputLocation) -> "Journal":
        """Return the journal of a location."""
        return cls(*astuple(location))

    @classmethod
    def of_this_rank(cls) -> "Journal | None":
        """Return the journal of this process's launcher, if that copies outputs."""
        return cls.at(launch_context.plan.outputs) if launch_context.plan.outputs else None

    @property
    def file(self) -> Path:
        """The journal's path. Hosts that share a run directory may still have separate disks."""
        key = xxhash.xxh3_64_hexdigest(ascii((self.store, self.cwd, socket.gethostname())).encode())
        return Path(self.run_dir, "written", f"{key}.jsonl")

    def note(self, kind: str, key: object = None, value: object = True) -> None:
        """Append a record. The default key is the current time."""
        with suppress(OSError):  # a full disk must not stop training
            self.file.parent.mkdir(exist_ok=True)
            with self.file.open("a") as file:
                file.write(json.dumps([kind, time.time_ns() if key is None else key, value]) + "\n")

    def note_launch(self) -> None:
        """Record that a launcher has begun, and since when none was running, by the clock of the disk."""
        with suppress(OSError):
            ended_ns = self.file.stat().st_mtime_ns + round(2e9 * HEARTBEAT_S)
            self.file.touch()
            self.note("idle", ended_ns, self.file.stat().st_mtime_ns)
        self.note("launch")

    @property
    def copy_request(self) -> Path:
        """A file that a rank creates to have the launcher copy the outputs now."""
        return self.file.with_suffix(".requested")

    def lock_file(self, job: str) -> Path:
        """Return the file that a process of this host locks during a job."""
        return self.file.with_suffix(f".{job}.lock")

    @contextmanager
    def lock(self, job: str, timeout_s: float = LOCK_TIMEOUT_S) -> Iterator[None]:
        """Context manager in which no other thread or process does the same job, so that no older copy follows."""
        with file_lock(self.lock_file(job), timeout_s) as is_held:
            if not is_held:
                raise TimeoutError(f"another process has held {self.lock_file(job)} for {timeout_s:g} s")
            yield

    def read(self) -> Records:
        """Return the records."""
        records: Records = defaultdict(dict)
        with suppress(FileNotFoundError), self.file.open("rb") as file:
            for line in file:
                with suppress(ValueError, TypeError):  # cut off by a kill
                    kind, key, value = json.loads(line)
                    if kind == "launch":
                        records.update(leads={}, deleted={}, superseded={}, overwritten={}, absent={}, lost={})
                    records[kind].pop(key, None)
                    records[kind][key] = value
        return records


def note(kind: str, key: object, value: object = True) -> bool:
    """Add a record to this rank's journal, if there is one and the record is new. Return whether it was added."""
    if _noted.get((kind, key)) == value or not (journal := Journal.of_this_rank()):
        return False
    _noted[kind, key] = value
    journal.note(kind, key, value)
    return True


def leads(records: Records) -> bool:
    """Return whether no other host is known to have the leader."""
    return not records["superseded"] and (not records["leads"] or any(records["leads"].values()))
