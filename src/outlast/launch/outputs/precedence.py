"""The rule for a host's version of an output and another host's stored one: that of the later step wins."""

from outlast.launch.outputs.history import History
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.records import OutputVersion


def is_behind_store(name: str, ctime_ns: int, index: OutputIndex, history: History, is_finished: bool = False) -> bool:
    """Return whether another host has stored a version from a later step than a local file's, given when that changed.

    A file stays current while its host leads the following steps. So after a resume from an older checkpoint, it wins
    once this host has passed the stored version's step, or has finished the run. If both versions follow the same
    checkpoint, the local one loses only if this host has then given way to a launch that was ahead of it.
    """
    stored = _other_hosts_version(name, index, history)
    step = history.step_before(ctime_ns).step
    if not stored or stored.step < step:
        return False
    if stored.step == step:
        return ctime_ns < history.overtaken_ns
    for noted in history.steps_since(ctime_ns):
        if noted.step > step and not noted.has_led:
            return stored.step >= step
        step = max(step, noted.step)
    return stored.step >= step and not is_finished


def was_displaced(name: str, index: OutputIndex, history: History) -> bool:
    """Return whether another host has replaced this host's upload with a version from an earlier step."""
    stored = _other_hosts_version(name, index, history)
    if not stored or not (own := history.uploaded.get(name)):
        return False
    is_unchanged = history.sent(name) == own.file_version
    return is_unchanged and stored.step < own.step and {*stored.rollbacks} <= {*own.rollbacks}


def _other_hosts_version(name: str, index: OutputIndex, history: History) -> OutputVersion | None:
    """Return an output's stored version, unless this host has sent or received that, or has gone back before it."""
    stored = index.stored(name)
    if stored and stored.time_s <= history.arrived_s:
        return None
    own = history.uploaded.get(name)
    return stored if stored and stored.time_s not in (own and own.time_s, history.downloaded_s.get(name)) else None
