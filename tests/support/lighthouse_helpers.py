"""Helpers shared by the lighthouse's unit tests."""

from collections.abc import Collection, Mapping

from http2_frames import (
    DATA,
    END_HEADERS,
    HEADERS,
    PREFACE,
    SETTINGS,
    frame,
    header,
    message,
)
from hypothesis import strategies as st

from outlast.core.replication.lighthouse import messages
from outlast.core.replication.lighthouse.quorum import QuorumRules

NAMES = st.sampled_from("abcdef")


def reference_decision(
    now: float,
    last_seen: Mapping[str, float],
    requested_at: Mapping[str, float],
    previous: Collection[str] | None,
    rules: QuorumRules,
    shrinking: Collection[str],
    holders: Collection[str],
) -> list[str] | None:
    """Apply torchft's quorum rules one by one, and outlast's rule about the newest state."""
    alive, ready = [], []
    for name in "abcdef":
        if name in last_seen and last_seen[name] + rules.heartbeat_s > now:
            alive.append(name)
            if name in requested_at:
                ready.append(name)
    members = ready
    if previous is not None and [n for n in ready if n in shrinking and n in previous]:
        members = [n for n in ready if n in previous]
    if not ready:
        return None
    if previous is not None and len([n for n in previous if n in ready]) == len(previous):
        return members
    if len(ready) < rules.min_replicas or 2 * len(ready) <= len(alive):
        return None
    if ready != alive and [n for n in holders if n in alive] and not [n for n in holders if n in ready]:
        return None
    if ready != alive and all(now < requested_at[n] + rules.join_s for n in ready):
        return None
    return members


HELLO = PREFACE + frame(SETTINGS, 0, 0)


def request(path: str, body: bytes, stream: int = 1, end: int = 1, job: str = "") -> bytes:
    """Encode a call. The request is complete if `end` is set."""
    encoded = message(body)
    headers = header(b":path", path.encode()) + header(messages.JOB.encode(), job.encode())
    return frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, end, stream, encoded)
