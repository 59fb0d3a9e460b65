"""The events of releases up to 0.4.0 have no reason codes. This module alone knows how they worded their reasons."""

from collections.abc import Mapping
from typing import Any

from outlast.core.events.reason_codes import ReasonCode


def reason_code(event: Mapping[str, Any]) -> str:
    """Return the code of a `retry` or `end` event of any release."""
    if "reason_code" in event:
        return event["reason_code"]
    if event["kind"] == "retry" and event["cause"].endswith("computing its first microbatch"):
        return ReasonCode.PEER_STARTING
    if event["kind"] == "end" and "preemption notice" in event["reason"]:
        return ReasonCode.PREEMPTION
    return ReasonCode.OTHER
