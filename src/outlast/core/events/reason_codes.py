"""The codes by which readers tell why an event happened. Its `cause` or `reason` is only for display.

Events of outlast 0.4.0 and earlier have no codes. This module alone knows how those releases worded their reasons.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any


class ReasonCode(StrEnum):
    """The values of an event's `reason_code` field."""

    PEER_STARTING = "peer_starting"
    """A step was retried only because a peer is still computing its first microbatch."""
    PREEMPTION = "preemption"
    """The launcher has received a preemption notice."""
    STOP_COMMAND = "stop_command"
    """The launcher has found that `outlast stop` was run."""
    OTHER = "other"


def reason_code(event: Mapping[str, Any]) -> str:
    """Return the code of a `retry` or `end` event of any release."""
    if "reason_code" in event:
        return event["reason_code"]
    if event["kind"] == "retry" and event["cause"].endswith("computing its first microbatch"):
        return ReasonCode.PEER_STARTING
    if event["kind"] == "end" and "preemption notice" in event["reason"]:
        return ReasonCode.PREEMPTION
    return ReasonCode.OTHER
