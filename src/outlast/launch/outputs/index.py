"""The size and hash of each stored output, the point of the run to which it belongs, and what the store lacks.

    STORE/output-index/HOST.json       written by one host only; readers merge all
    STORE/output-index/withdrawn-KEY   empty; says that the outputs which a rollback discards are gone
    STORE/rolled-back/TAG/outputs/     those outputs, if `checkpoint.load_step` was the cause

Logs belong to no step, because they continue through a rollback. They are listed only once the run has finished.
"""

import hashlib
import json
import math
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Any

import xxhash

from outlast.core.events.rollback_log import Rollback
from outlast.core.run_dir.rollback import archive_of
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import FINISHED, OUTSIDE, upwards
from outlast.launch.outputs.records import NO_POINT, Indexed, OutputVersion, Point, Sources
from outlast.launch.outputs.selection import Reason, Selection
from outlast.utils.files import bounded_json
from outlast.utils.messages.formatting import join_some
from outlast.utils.messages.startup_notices import StartupNotice

INDEX = "output-index"
_MAX_INDEX_BYTES = 256 << 20


@dataclass
class OutputIndex:
    """What all hosts have recorded of a run's outputs.

    Attributes:
        uploads: Name -> the last version that each host has uploaded, oldest first.
        replacements: Name -> the versions with which hosts have begun to replace it. A host that was killed may have
            stored one without listing it among the uploads.
        logs: Name -> each version with which a leader has finished the run. The hash is `log_transfer.hash_of`.
        awaited: Name -> the newest version that was written before a checkpoint, but not uploaded before it.
        lacking: A checkpoint -> what `History.lacking` returns for it.
        deleted_at: Name -> the last time at which a host has listed it as deleted by the program.
        deleted_in: Name -> the point of the run at which the program has made that deletion, if that is known.
        taken_over_s: The `time_s` of the last `records.Takeover`, which tells the host that leads from earlier ones.
        working_dirs: Name -> the working directories of the hosts that have uploaded it. Releases up to 0.4.0 didn't
            record them.
        left_out: Name -> why a host hasn't uploaded that file or directory; see `selection.Reason`.
        published: Each launch that has completed the run and stored its results, oldest first. Releases up to 0.5.0
            recorded neither this nor `left_out`.
        abandoned_s: Name -> the `time_s` of an awaited version that the run no longer needs; see `records.Abandoned`.
        for_resume: The `Selection.for_resume` of all hosts.
        additions: Their `Selection.additions`.
        links: Name -> the time at which the newest link of that name was made, and the name of its target.
        damaged: The hosts' files that can't be parsed.
    """

    uploads: dict[str, list[OutputVersion]] = field(default_factory=lambda: defaultdict(list))
    replacements: dict[str, list[OutputVersion]] = field(default_factory=lambda: defaultdict(list))
    logs: dict[str, list[OutputVersion]] = field(default_factory=lambda: defaultdict(list))
    awaited: dict[str, OutputVersion] = field(default_factory=dict)
    lacking: dict[Point, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    deleted_at: dict[str, float] = field(default_factory=dict)
    deleted_in: dict[str, Point] = field(default_factory=dict)
    taken_over_s: float = 0.0
    working_dirs: dict[str, set[PurePosixPath]] = field(default_factory=lambda: defaultdict(set))
    left_out: dict[str, str] = field(default_factory=dict)
    published: list[Sources] = field(default_factory=list)
    abandoned_s: dict[str, float] = field(default_factory=dict)
    for_resume: set[str] = field(default_factory=set)
    additions: set[str] = field(default_factory=set)
    links: dict[str, tuple[float, str]] = field(default_factory=dict)
    damaged: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, store: str) -> "OutputIndex":
        """Read and merge the hosts' files. The driver's errors propagate."""
        remote = RemoteFS(store)
        index = cls()
        for name in (each for each in remote.files(INDEX) if each.endswith(".json")):
            try:
                index._add(bounded_json.loads(remote.read(name, _MAX_INDEX_BYTES), max_bytes=_MAX_INDEX_BYTES))
            except FileNotFoundError:
                continue
            except (ValueError, KeyError, TypeError, AttributeError):
                index.damaged.append(name)
        for versions in index.uploads.values():
            versions.sort(key=lambda version: version.time_s)
        index.published.sort(key=lambda sources: sources.published_s)
        return index

    def _add(self, host: Mapping[str, Any]) -> None:
        cwd = PurePosixPath(host["cwd"]) if "cwd" in host else None
        hashes = host.get("hashes", {})
        first_steps = host.get("first_steps", {})
        local_hashes = host.get("local_hashes", {})
        for name, fields in host["stored"].items():
            version = OutputVersion(*fields, hash=hashes.get(name, ""), first_step=first_steps.get(name))
            self.uploads[name].append(replace(version, local_hash=local_hashes.get(name, "")))
            if cwd:
                self.working_dirs[name].add(cwd)
        for name, fields in host.get("replacing", {}).items():
            self.replacements[name].append(OutputVersion(*fields))
        for name, fields in host.get("logs", {}).items():
            self.logs[name].append(OutputVersion(**fields))
        for name, fields in host["awaited"].items():
            version = OutputVersion(*fields)
            if name not in self.awaited or self.awaited[name].time_s < version.time_s:
                self.awaited[name] = version
        for training, step, files in host.get("lacking", ()):
            self.lacking[training, step] |= files
        points = host.get("deleted_in", {})
        for name, fields in host["deleted"].items():
            if (time_s := OutputVersion(*fields).time_s) > self.deleted_at.get(name, 0.0):
                training, step = points.get(name, NO_POINT)
                self.deleted_at[name] = time_s
                self.deleted_in[name] = int(training), int(step)
        self.taken_over_s = max(self.taken_over_s, host.get("taken_over_s", 0.0))
        for reason, names in host.get("left_out", {}).items():
            self.left_out |= {str(name): str(reason) for name in names}
        for name, time_s in host.get("abandoned", {}).items():
            self.abandoned_s[name] = max(self.abandoned_s.get(name, 0.0), time_s)
        self.for_resume.update(host.get("for_resume", ()))
        self.additions.update(host.get("additions", ()))
        for name, (time_s, target) in host.get("links", {}).items():
            self.links[name] = max(self.links.get(name, (0.0, "")), (float(time_s), str(target)))
        for each in host.get("published", ()):
            command = dict(each["arguments"]), [*each["allow_change"]]
            self.published.append(Sources(dict(each["hashes"]), *command, float(each["published_s"])))

    def stored(self, name: str) -> OutputVersion | None:
        """Return the version that the store has under a name, unless an earlier release has uploaded it."""
        return self.uploads[name][-1] if self.uploads.get(name) else None

    def is_deleted(self, name: str) -> bool:
        """Return whether the program has deleted an output, or its directory, since it was last uploaded."""
        return self.deletion_time(name) > self.upload_time(name)

    def upload_time(self, name: str) -> float:
        """Return the Unix time of an output's last upload, or 0."""
        return stored.time_s if (stored := self.stored(name)) else 0.0

    def deletion_time(self, name: str) -> float:
        """Return the last Unix time at which an output or its directory was listed as deleted, or 0."""
        deleted = [each for each in upwards(name) if each in self.deleted_at]
        if name in self.additions:  # it stays when the store drops the rest of a former best checkpoint
            deleted = [each for each in deleted if self.deleted_in[each] != NO_POINT]
        return max((self.deleted_at[each] for each in deleted), default=0.0)

    def deletion_point(self, name: str) -> Point:
        """Return the point of the run at which the program has made that deletion, or `NO_POINT`."""
        last = max(upwards(name), key=lambda each: self.deleted_at.get(each, 0.0))
        return self.deleted_in.get(last, NO_POINT)

    def is_kept_for_resume(self, name: str) -> bool:
        """Return whether the store has a file only because the run may go back to before the program deleted it."""
        return bool(self.stored(name)) and self.is_deleted(name) and self.deletion_point(name) != NO_POINT

    def deleted_after(self, point: Point) -> set[str]:
        """Return the uploaded files that existed at a point, and that were deleted later in that training."""
        training, step = point
        deleted = (name for name in self.uploads if self.is_kept_for_resume(name))
        later = (name for name in deleted if point <= self.deletion_point(name) < (training + 1, 0))
        return {name for name in later if self.uploads[name][-1].existed_at(step)}

    def missing(self, rollbacks: Collection[Rollback], before_step: float) -> list[str]:
        """Return the outputs that were written before a step, and whose newest version has never reached the store."""
        found = list[str]()
        for name, version in sorted(self.awaited.items()):
            settled_at = max(self.upload_time(name), self.deletion_time(name), self.abandoned_s.get(name, 0.0))
            if version.step < before_step and version.time_s > settled_at and not version.discarded_by(rollbacks):
                found.append(name)
        return found

    def is_complete(self, training: int, step: int) -> bool:
        """Return whether the model and tensor files from before a checkpoint, or later versions, have been stored."""
        files = self.lacking.get((training, step), {})
        return all(any(each.mtime_ns >= files[name] for each in self.uploads.get(name, ())) for name in files)

    def left_out_by_reason(self, names: Collection[str]) -> dict[str, list[str]]:
        """Return each reason -> what is left out for it and may be a result, unless another host has stored that.

        Args:
            names: The outputs in the store.
        """
        stored = {each for name in names for each in upwards(name)}
        # Of a cache, the store has at most the saved tensors.
        stored -= {name for name, reason in self.left_out.items() if reason == Reason.CACHE and name not in names}
        absent = {name for name in self.left_out.keys() - stored if not self.is_deleted(name)}
        # Of a private file, it has or had at most an older version.
        absent |= {name for name, reason in self.left_out.items() if reason == Reason.OWNER_ONLY}
        return by_reason({name: self.left_out[name] for name in absent if self.left_out[name] != Reason.RESUME})

    def current_links(self) -> dict[str, str]:
        """Return the name of each link that the program hasn't deleted -> that of its target."""
        return {name: target for name, (time_s, target) in self.links.items() if time_s > self.deletion_time(name)}

    def directory_aliases(self, names: Iterable[str]) -> list[list[str]]:
        """Return the names of each directory on disk that hosts with different working directories have named apart.

        Args:
            names: The outputs in the store.
        """
        aliases = defaultdict[PurePosixPath, set[str]](set)
        for name in names:
            for cwd in self.working_dirs.get(name, ()):
                if name.startswith(f"{OUTSIDE}{cwd}/"):  # its relative name is one that the store uses for itself
                    continue
                # The working directory itself counts only for the files directly in it.
                parents = PurePosixPath(name).parents
                for directory in parents[:-1] or parents:
                    is_outside = directory.is_relative_to(OUTSIDE)
                    on_disk = "/" / directory.relative_to(OUTSIDE) if is_outside else cwd / directory
                    aliases[on_disk].add(str(directory))
        several = {path for path in aliases if len(aliases[path]) > 1}
        return [sorted(aliases[path]) for path in sorted(several) if path.parent not in several - {path}]

    def discarded(
        self, names: Iterable[str], rollbacks: Collection[Rollback], valid_steps: Collection[int]
    ) -> dict[str, Rollback]:
        """Return those of a store's outputs that a rollback has discarded, each with that rollback.

        An earlier release's end marker isn't indexed. It holds for as long as its step is among `valid_steps`.
        """
        found = dict[str, Rollback]()
        for name in names:
            version = self.stored(name)
            step = name.removeprefix(FINISHED)
            if not version and name.startswith(FINISHED) and step.isdecimal() and int(step) not in valid_steps:
                version = OutputVersion(0.0, int(step) - 1)
            if version and (rollback := version.discarded_by(rollbacks)):
                found[name] = rollback
        return found


def describe_lost(names: list[str]) -> str:
    """Return the warning about outputs that have never reached the store."""
    message = (
        f"warning: the store lacks the newest version of {join_some(names)}: a host wrote that before a checkpoint, "
        "but didn't finish uploading it"
    )
    return StartupNotice("missing_outputs", message)


def time_after(earlier_s: float) -> float:
    """Return the Unix time, but at least one after an earlier event's, which may be by a clock that is ahead."""
    return max(time.time(), math.nextafter(earlier_s, math.inf))


def hash_output(path: Path) -> str:
    """Return the hash that the index has of an output other than a log."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()


def write_index(
    journal: Journal,
    history: History,
    awaited: Mapping[str, OutputVersion],
    selection: Selection,
    replacing: Mapping[str, OutputVersion],
    logs: Mapping[str, OutputVersion],
) -> None:
    """Replace this host's file in the index. See `OutputIndex` for its contents. The driver's errors propagate."""
    contents = {
        "stored": {name: version.to_list() for name, version in history.uploaded.items()},
        "hashes": {name: version.hash for name, version in history.uploaded.items() if version.hash},
        "local_hashes": {name: each.local_hash for name, each in history.uploaded.items() if each.local_hash},
        "first_steps": {
            name: each.first_step for name, each in history.uploaded.items() if each.first_step is not None
        },
        "replacing": {name: version.to_list() for name, version in replacing.items()},
        "logs": {name: vars(version) for name, version in logs.items()},
        "awaited": {name: version.to_list() for name, version in awaited.items()},
        "lacking": [[*each, files] for each in history.captures if (files := history.lacking(each))],
        "deleted": {name: [each.time_s] for name, each in history.removals.items()},
        "deleted_in": {name: [each.training, each.step] for name, each in history.removals.items()},
        "taken_over_s": history.launch.takeover.time_s if history.launch.takeover else 0.0,
        "left_out": by_reason(selection.left_out),
        "abandoned": history.abandoned_s,
        "for_resume": sorted(selection.for_resume),
        "additions": sorted(selection.additions),
        "links": {name: [link.ctime_ns / 1e9, link.target] for name, link in selection.links.items()},
        "published": [vars(sources) for sources in history.published],
    }
    if any(contents.values()):
        host = f"{journal.file.stem}-{history.launched_ns}"  # a new disk may have the same paths
        RemoteFS(journal.store).publish(f"{INDEX}/{host}.json", json.dumps(contents | {"cwd": journal.cwd}).encode())
    if (time_s := max((each.time_s for each in history.uploaded.values()), default=0.0)) != history.indexed_s:
        journal.note(Indexed(time_s))


def by_reason(left_out: Mapping[str, str]) -> dict[str, list[str]]:
    """Return each reason -> the sorted names that are left out for it."""
    names = defaultdict[str, list[str]](list)
    for name, reason in sorted(left_out.items()):
        names[reason].append(name)
    return dict(sorted(names.items()))


def pending_rollbacks(store: str, rollbacks: Collection[Rollback]) -> list[Rollback]:
    """Return the rollbacks whose outputs are still in a store. The driver's errors propagate."""
    done = RemoteFS(store).files(INDEX) if rollbacks else {}
    return [rollback for rollback in rollbacks if _marker(rollback) not in done]


def withdraw(store: str, rollbacks: Collection[Rollback]) -> list[str]:
    """Remove the outputs that rollbacks discard from a store, and return their names. The driver's errors propagate.

    A host calls this before it uploads anything, so that no later version is removed.
    """
    if not (pending := pending_rollbacks(store, rollbacks)):
        return []
    remote = RemoteFS(store)
    names = RemoteFS(f"{store}/outputs").files()
    valid_steps = CheckpointStore(store).valid_steps()
    discarded = OutputIndex.read(store).discarded(names, pending, valid_steps)
    for name, rollback in discarded.items():
        with suppress(FileNotFoundError):  # another host is doing the same
            if (archive := archive_of(rollback.machine)) and not name.startswith(FINISHED):
                remote.copy(f"outputs/{name}", archive / "outputs" / name)
            remote.remove(f"outputs/{name}")
    for rollback in pending:
        remote.write(_marker(rollback), b"")
    return sorted(name for name in discarded if not name.startswith(FINISHED))


def _marker(rollback: Rollback) -> str:
    return f"{INDEX}/withdrawn-{xxhash.xxh3_64_hexdigest(ascii(rollback.machine).encode())}"
