"""The rule for a host's version of an output and another host's stored one: that of the later step wins."""

from contextlib import suppress
from pathlib import Path

from outlast.state.outputs.index import OutputIndex, OutputVersion
from outlast.state.outputs.journal import Records


def is_behind_store(name: str, path: Path, index: OutputIndex, records: Records, is_finished: bool = False) -> bool:
    """Return whether another host has stored a version from a later step than a local file's.

    A file stays current while its host leads the following steps. So after a resume from an older checkpoint, it wins
    once this host has passed the stored version's step, or has finished the run. If both versions follow the same
    checkpoint, the local one loses only if this host has then given way to a launch that was ahead of it.
    """
    stored = _other_hosts_version(name, index, records)
    with suppress(OSError):
        step, written_ns = OutputVersion.of(path, records).step, path.stat().st_ctime_ns
        if not stored or stored.step < step:
            return False
        if stored.step == step:
            return written_ns < max(records["overtaken"], default=0)
        for noted_ns in sorted(each for each in records["step"] if each >= written_ns):
            noted_step = records["step"][noted_ns][0]
            if noted_step > step and noted_ns in records["skipped"]:
                return stored.step >= step
            step = max(step, noted_step)
        return stored.step >= step and not is_finished
    return False


def was_displaced(name: str, index: OutputIndex, records: Records) -> bool:
    """Return whether another host has replaced this host's upload with a version from an earlier step."""
    stored = _other_hosts_version(name, index, records)
    if not stored or name not in records["stored"]:
        return False
    own = OutputVersion(*records["stored"][name])
    is_unchanged = records["sent"].get(name) == [own.num_bytes, own.mtime_ns]
    return is_unchanged and stored.step < own.step and {*stored.rollbacks} <= {*own.rollbacks}


def _other_hosts_version(name: str, index: OutputIndex, records: Records) -> OutputVersion | None:
    """Return an output's stored version, unless this host has uploaded or downloaded that."""
    stored, known = index.stored(name), (records["stored"].get(name, [None])[0], records["restored"].get(name))
    return stored if stored and stored.time_s not in known else None
