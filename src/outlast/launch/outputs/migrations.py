"""Conversion of the journals of releases up to 0.5.0, in which each line is a list of a kind, a key and a value."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from outlast.launch.outputs.records import (
    Checkpoint,
    Directory,
    FileVersion,
    Finding,
    Launch,
    LogTransfer,
    OutputVersion,
    Overtaken,
    Record,
    Removal,
    Start,
    Step,
    Transfer,
    Write,
    WriteKind,
)

_WRITE_KINDS: dict[str, WriteKind] = {"file": "file", "log": "log", "weights": "model"}


def convert(lines: Iterable[list[Any]]) -> list[Record]:
    """Return the records that such lines imply for a later launch. Those that each launch notes anew are omitted."""
    values = defaultdict[str, dict[Any, Any]](dict)
    for line in lines:
        with suppress(ValueError, TypeError):
            kind, key, value = line
            values[kind].pop(key, None)  # the keys must be in the order of their last lines
            values[kind][key] = value
    return [*_of_program(values), *_of_run(values), *_of_store(values)]


def _of_program(values: dict[str, dict[Any, Any]]) -> Iterator[Record]:
    for old_kind, kind in _WRITE_KINDS.items():
        yield from (Write(path, kind, in_training=None) for path in values[old_kind])
    yield from (Directory(path) for path in values["place"])
    yield from (Directory(path, "new") for path in values["directory"])
    for path, step in values["resumable"].items():
        yield Checkpoint(path, "resumable", None if step is True else step)
    for path, training in values["best"].items():
        yield Checkpoint(path, "best", training=training)
    for path, version in values["adopted"].items():
        yield Finding(path, "adopted", _version(version))


def _of_run(values: dict[str, dict[Any, Any]]) -> Iterator[Record]:
    yield from (Launch(time_ns) for time_ns in values["launch"])
    for from_ns, until_ns in values["idle"].items():
        yield Launch(min(values["launch"], default=until_ns), from_ns, until_ns)
    uploads_all = values["setting"].get("upload_trainer_checkpoints") == "all"
    for time_ns, training in values["start"].items():
        yield Start(time_ns, int(training), uploads_all, values["setting"].get("max_restore_gb"))
    for time_ns, (step, rollbacks) in values["step"].items():
        yield Step(time_ns, step, rollbacks, has_led=time_ns not in values["skipped"])
    yield from (Overtaken(time_ns) for time_ns in values["overtaken"])


def _of_store(values: dict[str, dict[Any, Any]]) -> Iterator[Record]:
    for name in values["sent"] | values["stored"] | values["restored"]:
        uploaded = OutputVersion(*values["stored"][name]) if name in values["stored"] else None
        yield Transfer(name, _version(values["sent"].get(name)), 0, uploaded, values["restored"].get(name))
    for name, (num_bytes, digest) in values["appended"].items():
        yield LogTransfer(name, num_bytes, digest)
    yield from (Removal(name, time_s) for name, time_s in values["removed"].items())


def _version(fields: list[int] | None) -> FileVersion | None:
    return FileVersion(*fields) if fields else None
