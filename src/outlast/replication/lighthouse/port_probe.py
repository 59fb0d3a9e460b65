"""Detection of a dead training process by probing a TCP port that it listens on."""

import asyncio
import contextlib
import ipaddress
from typing import Literal

PROBE_TIMEOUT_S = 1.0
"""Time limit for a host to answer a port probe. If the host itself is down, the heartbeat timeout detects that."""
PROBE_DELAYS_S = (0.0, 0.02, 0.1, 0.3)
"""Delays before each probe. Several are needed because an exiting process closes its sockets one by one."""


def probe_address(probe: str, peer: str) -> tuple[str, int] | None:
    """Parse the `host:port` at which a client asks to be probed for liveness.

    Return None unless it is on the client's own host, `peer`, so that no other host is ever probed.
    """
    host, _, port = probe.rpartition(":")
    with contextlib.suppress(ValueError):
        target, caller = (ipaddress.ip_address(h.strip("[]").partition("%")[0]) for h in (host, peer))
        caller = getattr(caller, "ipv4_mapped", None) or caller  # for dual-stack sockets
        if (target == caller or (target.is_loopback and caller.is_loopback)) and 0 < int(port) < 65536:
            return str(target), int(port)
    return None


async def probe_port(address: tuple[str, int]) -> Literal["open", "refused", "silent"]:
    """Try to connect to an address and return the outcome."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(*address)
        writer.close()
    except ConnectionRefusedError:
        return "refused"
    except OSError:  # includes timeouts
        return "silent"
    return "open"


async def has_closed(address: tuple[str, int]) -> bool:
    """Return whether a host refuses connections to a port, which shows that the listening process has exited."""
    for pause_s in PROBE_DELAYS_S:
        await asyncio.sleep(pause_s)
        if await probe_port(address) == "refused":
            return True
    return False
