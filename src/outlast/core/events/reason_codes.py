"""The codes by which readers tell why an event happened. Its `cause` or `reason` is only for display."""

from enum import StrEnum


class ReasonCode(StrEnum):
    """The values of an event's `reason_code` field."""

    PEER_STARTING = "peer_starting"
    """A step was retried only because a peer is still computing its first microbatch."""
    PREEMPTION = "preemption"
    """The launcher has received a preemption notice."""
    STOP_COMMAND = "stop_command"
    """The launcher has found that `outlast stop` was run."""
    OTHER = "other"
