"""The description of the job to which a run belongs: its program's arguments, input files and datasets.

A checkpoint's metadata holds it under `JOB`, and a resume by another job is rejected. Unlike the fingerprint, it
needn't be equal on all hosts. An entry has a hash of each of its *forms*, such as a path as it was typed and the data
at that path, and two entries match if any form does.

Arguments and files may hold secrets that outlast doesn't recognize, so the stored hashes are salted, slow and short.
"""

import hashlib
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

JOB = "job"
"""The key of the description in a checkpoint's metadata, which releases up to 0.7.0 didn't write."""
ARGUMENT, FILE, DATASET = _KINDS = "argument ", "file ", "dataset "
"""The prefixes of the entries' keys, which the keys of a fingerprint don't have."""
DATA = "data"
"""The entry of `checkpoint.allow_change` that permits other datasets."""

Changes = dict[str, list[Any]]
"""An entry's key -> its stored and its current value, as messages show them. None stands for an absent entry."""


def stored_hash(text: str, salt: str) -> str:
    """Return a hash from which a secret in the text can't be recovered."""
    return hashlib.pbkdf2_hmac("sha256", text.encode(), salt.encode(), 5000, 4).hex()


@dataclass(frozen=True)
class JobEntry:
    """One argument, file or dataset.

    Attributes:
        forms: An ASCII text for each of its forms, such as a hash. They are never stored as they are.
        shown: Its value, if that is certainly no secret.
        needs_finished_run: Whether it is compared only if the run has no next steps by which a resume is checked.
    """

    forms: Sequence[str]
    shown: str = ""
    needs_finished_run: bool = False


@dataclass(frozen=True)
class Job:
    """The job of this process.

    Attributes:
        entries: Its entries, by key.
        has_arguments: Whether those include the program's arguments.
    """

    entries: Mapping[str, JobEntry] = field(default_factory=dict)
    has_arguments: bool = False

    def to_json(self, earlier: Mapping[str, Any] | None, allow_change: Collection[str]) -> dict[str, Any]:
        """Return the description for this process's checkpoints, given that of the checkpoint which it has loaded.

        It has what this launch allows, and what the run's first launch has "declared" to differ each time.
        """
        earlier = earlier or {"salt": secrets.token_hex(16), "entries": {}, "has_arguments": False}
        salt = earlier["salt"]
        # A start may skip a file, as when it finds the cache that an earlier start has built from it.
        entries = {key: entry for key, entry in earlier["entries"].items() if not self._is_complete_for(key)}
        entries |= {key: _stored_entry(entry, salt) for key, entry in self.entries.items()}
        has_arguments = self.has_arguments or earlier["has_arguments"]
        permissions = {"allow_change": [*allow_change], "declared": earlier.get("declared", [*allow_change])}
        return {"salt": salt, "entries": entries, "has_arguments": has_arguments, **permissions}

    def differences(self, metadata: Mapping[str, Any]) -> Changes:
        """Return the entries in which this job differs from that of a checkpoint, if that describes one."""
        stored = metadata.get(JOB)
        if not stored:
            return {}
        found: Changes = {}
        for key in sorted({*stored["entries"], *self.entries}):
            old = stored["entries"].get(key)
            entry = self.entries.get(key)
            if entry and entry.needs_finished_run and not metadata.get("ends"):
                continue
            new = entry and _stored_entry(entry, stored["salt"])
            if old and new:
                differs = {*old["hashes"]}.isdisjoint(new["hashes"])
            else:
                differs = stored["has_arguments"] and self._is_complete_for(key)
            if differs:
                found[key] = [_shown_value(old), _shown_value(new)]
        return found

    def _is_complete_for(self, key: str) -> bool:
        """Return whether this job has all entries of a key's kind, so that the lack of one means something."""
        return self.has_arguments and key.startswith(ARGUMENT)


def _stored_entry(entry: JobEntry, salt: str) -> dict[str, Any]:
    hashes = [stored_hash(form, salt) for form in dict.fromkeys(entry.forms)]
    return {"hashes": hashes, "shown": entry.shown} if entry.shown else {"hashes": hashes}


def _shown_value(stored: Mapping[str, Any] | None) -> str | None:
    if stored is None:
        return None
    return stored.get("shown") or f"#{stored['hashes'][0]}"


def is_job_entry(key: str) -> bool:
    """Return whether the key of a change belongs to a job's description, and not to a fingerprint."""
    return key.startswith(_KINDS)


def permission_for(key: str) -> str:
    """Return the name by which `checkpoint.allow_change` permits a change of one of a job's entries."""
    if key.startswith(DATASET):
        return DATA
    name = key.partition(" ")[2]
    return name.lstrip("-").replace(",", "_")  # a comma separates the flag's names


def causes_of(settings: Changes, changes: Changes) -> dict[str, str]:
    """Return the changed arguments that only repeat a change of the fingerprint, by that change's key.

    If `--lr` and `AdamW.lr` both go from 0.1 to 0.01, that is one change, which needs one permission. If two arguments
    do, it isn't known which one is meant.
    """
    found = dict[str, str]()
    for setting, values in settings.items():
        causes = [key for key in changes if key.startswith(ARGUMENT) and _has_same_numbers(changes[key], values)]
        if len(causes) == 1:
            found[setting] = causes[0]
    return found


def _has_same_numbers(argument: Sequence[Any], setting: Sequence[Any]) -> bool:
    """Return whether an argument has a setting's old and new value, wherever it is given."""
    with suppress(TypeError, ValueError):
        pairs = zip(argument, setting, strict=True)
        return all(given is None or float(given) == float(value) for given, value in pairs)
    return False


def describe_job_change(key: str, old: str | None, new: str | None) -> str:
    """Format a change of a job's entry to complete the sentence "The run was trained with"."""
    kind, _, name = key.partition(" ")
    is_hashed = any(value and value.startswith("#") for value in (old, new))
    if not is_hashed:
        return f"{name} = {old or '(not set)'}, this run has {new or '(not set)'}"
    if old is None:
        return f"no {name}, which this run has"
    if new is None:
        return f"{name}, which this run lacks"
    return f"another value of {name}" if f"{kind} " == ARGUMENT else f"different contents of {name}"
