"""A group's wait for a working path to the lighthouse, after a quorum request has failed.

Heartbeats are small, so they also pass a path that drops large packets. Quorum requests and replies don't, and gRPC's
keepalive ends the connection on which one is stuck. If the group simply asked again, its peers would wait for it
forever. It therefore stays away until a large message has made the round trip.
"""

import time
from collections.abc import Callable

from outlast.config.timeouts import Timeouts
from outlast.core.replication.lighthouse.client import (
    KEEPALIVE_MS,
    KEEPALIVE_TIMEOUT_MS,
    LighthouseClient,
    LighthouseError,
    UnknownCallError,
)
from outlast.core.replication.lighthouse.heartbeat import Heartbeat
from outlast.core.replication.lighthouse.messages import NO_LARGE_PACKETS

STALL_S = (KEEPALIVE_MS + KEEPALIVE_TIMEOUT_MS) / 1000
"""How long peers wait for a group whose messages are stuck, from the start of its request."""
MIN_ECHO_S = 1.0
"""The time that a new connection gets even if the failed request has used up `STALL_S`."""


def wait_for_lighthouse(
    client: LighthouseClient,
    heartbeat: Heartbeat,
    timeouts: Timeouts,
    requested_at: float,
    should_stop: Callable[[], bool],
    log: Callable[[str], None],
) -> bool:
    """Wait until another quorum request can succeed, or is to be stopped. Return False after `timeouts.lighthouse`.

    Args:
        client: The connection on which the request has failed.
        heartbeat: This group's watchdog.
        timeouts: The job's timeouts.
        requested_at: The monotonic time of that request.
        should_stop: Returns whether the group no longer needs a quorum.
        log: Is told what the lighthouse does, if the wait is long.
    """
    deadline = time.monotonic() + timeouts.lighthouse
    beats = 1 if client.remembers else 3  # torchft's must also hear the peers, or it forms a quorum of one
    if not heartbeat.wait_beats(beats, timeouts.join, should_stop):
        log("doesn't answer")
        if not heartbeat.wait_beats(beats, deadline - time.monotonic(), should_stop):
            return False

    patience_s = max(MIN_ECHO_S, requested_at + STALL_S - time.monotonic())
    away_from = time.monotonic() + patience_s
    with heartbeat.away(NO_LARGE_PACKETS, patience_s):
        while not (should_stop() or _passes_large_packets(client, should_stop)):
            if time.monotonic() > deadline:
                return False
            if time.monotonic() > away_from:
                log("answers no large message, so the other groups continue without this one; check the path's MTU")
            time.sleep(timeouts.heartbeat_interval)
    return True


def _passes_large_packets(client: LighthouseClient, should_stop: Callable[[], bool]) -> bool:
    try:
        client.echo(STALL_S, should_stop)
    except LighthouseError as e:
        return isinstance(e, UnknownCallError)  # such a lighthouse has answered, and offers no better test
    return True
