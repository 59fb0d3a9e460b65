"""The rollback log of a run, which records the committed steps that were discarded. Imports no torch.

    RUN/undone.jsonl    one line per rollback

Every rollback has a key. Checkpoints and live groups carry the keys that they know, so a state is valid if it precedes
each rollback or was computed with knowledge of it. The key of a faulty host is its name; other keys start
with `rollback:` and quarantine no host.
"""

import contextlib
import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

_PREFIX = "rollback: "
LOST_LEADER = "the leader was lost"
"""How the cause of a rollback begins that only recovers what the leader alone had. The discarded steps were correct."""
_DOUBT = "possible silent data corruption on "


@dataclass(frozen=True)
class Rollback:
    """A record that the run was rolled back, discarding all steps after `step`.

    Attributes:
        machine: The rollback's key: the name of a faulty host, or a result of `rollback_key`.
        step: The last step that is kept.
        t: Unix time at which later steps were discarded; 0 if there were none.
    """

    machine: str
    step: int
    t: float = 0.0

    @property
    def discards_outputs(self) -> bool:
        """Whether the files of the later steps are wrong. Otherwise they stay, as they do after a kill."""
        return not self.machine.startswith(_PREFIX + LOST_LEADER)


def rollback_key(cause: str, tag: object) -> str:
    """Return the key of a rollback that quarantines no host. `tag` distinguishes rollbacks with equal causes."""
    return f"{_PREFIX}{cause} #{tag}"


def is_host_key(key: str) -> bool:
    """Return whether a rollback key names a quarantined host."""
    return not key.startswith(_PREFIX)


def doubt_key(host: str, step: int) -> str:
    """Return the key that records, without quarantining it, that a host is one of several of which one is faulty."""
    return rollback_key(f"{_DOUBT}{host}", step)


def accused_host(key: str) -> str | None:
    """Return the host whose unchecked work a rollback key makes suspect, or None."""
    if is_host_key(key):
        return key
    return cause_of(key).removeprefix(_DOUBT) if key.startswith(_PREFIX + _DOUBT) else None


def cause_of(key: str) -> str:
    """Return a human-readable cause for a rollback key."""
    return f"silent data corruption on {key}" if is_host_key(key) else key.removeprefix(_PREFIX).rpartition(" #")[0]


def append(run_dir: str | Path, rollback: Rollback) -> None:
    """Append a rollback to the log."""
    with _file(run_dir).open("a+b") as f:
        f.seek(max(f.tell() - 1, 0))
        line_end = b"" if f.read(1) in (b"", b"\n") else b"\n"  # or a partial last line would damage this one too
        f.write(line_end + to_line(rollback).encode())  # one write, because several groups may append at once


def append_new(run_dir: str | Path, rollbacks: Iterable[Rollback]) -> None:
    """Append the rollbacks whose keys the log doesn't have yet."""
    keys = {rollback.machine for rollback in read_all(run_dir)}
    for rollback in rollbacks:
        if rollback.machine not in keys:
            append(run_dir, rollback)


def read_all(run_dir: str | Path) -> list[Rollback]:
    """Return the rollbacks in the log."""
    try:
        return parse(_file(run_dir).read_bytes())
    except FileNotFoundError:
        return []


def to_line(rollback: Rollback) -> str:
    """Serialize a rollback."""
    return json.dumps(asdict(rollback)) + "\n"


def parse(lines: bytes) -> list[Rollback]:
    """Parse serialized rollbacks, skipping damaged lines, such as the partial one of a killed process."""
    out: list[Rollback] = []
    for line in lines.splitlines():
        with contextlib.suppress(ValueError, TypeError, RecursionError):
            rollback = Rollback(**json.loads(line))
            if type(rollback.machine) is str and type(rollback.step) is int and type(rollback.t) in (int, float):
                out.append(rollback)
    return out


def last_rollback_time(run_dir: str | Path) -> float:
    """Return the Unix time of the last rollback, or 0. If several groups logged it, the earliest time counts."""
    first: dict[str, float] = {}
    for rollback in read_all(run_dir):
        first[rollback.machine] = min(rollback.t, first.get(rollback.machine, rollback.t))
    return max(first.values(), default=0.0)


def discarded_by(metadata: Mapping[str, Any], rollbacks: Collection[Rollback]) -> Rollback | None:
    """Return a rollback that invalidates the checkpoint with this metadata, or None if it is valid."""
    return next(
        (r for r in rollbacks if metadata["step"] > r.step and r.machine not in metadata.get("barred", ())), None
    )


def _file(run_dir: str | Path) -> Path:
    return Path(run_dir) / "undone.jsonl"
