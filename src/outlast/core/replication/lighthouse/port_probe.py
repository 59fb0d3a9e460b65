"""Detection of a dead training process by probing a TCP port that it listens on.

A lighthouse that has the job's key asks the listener for its name. That also works behind NAT, and behind Docker's
proxy, which accepts a connection even if nothing listens. Any other lighthouse can only try to connect.
"""

import asyncio
import contextlib
import ipaddress
from dataclasses import dataclass
from typing import Literal

from outlast.core.network.addresses import Address, Endpoint
from outlast.core.network.connections import PROBE, Dialer, UnreachableError
from outlast.utils.background import DaemonThreadPool

PROBE_TIMEOUT_S = 1.0
"""Time limit for a host to answer a port probe. If the host itself is down, the heartbeat timeout detects that."""
PROBE_DELAYS_S = (0.0, 0.02, 0.1, 0.3)
"""Delays before each probe. Several are needed because an exiting process closes its sockets one by one."""
FIRST_PROBE_TIMEOUT_S = 10.0
"""Time limit for the probe that confirms an address. A starting process may be too busy to give its name at once."""
_threads = DaemonThreadPool("port probe", max_workers=256)

Outcome = Literal["open", "refused", "silent"]


@dataclass(frozen=True)
class PortProbe:
    """A way to tell whether a process is alive.

    Attributes:
        address: An address of its listener.
        name: The listener's name.
        dialer: Has the job's key. None if the lighthouse doesn't.
    """

    address: Address
    name: str
    dialer: Dialer | None

    async def run(self, timeout_s: float) -> Outcome:
        """Try to connect to the listener, and return the outcome."""
        if self.dialer is None:
            return await probe_port(self.address, timeout_s)
        return await asyncio.wrap_future(_threads.submit(self._ask_name, self.dialer, timeout_s))

    async def has_closed(self) -> bool:
        """Return whether the host answers that the listener is gone, which shows that its process has exited."""
        for pause_s in PROBE_DELAYS_S:
            await asyncio.sleep(pause_s)
            if await self.run(PROBE_TIMEOUT_S) == "refused":
                return True
        return False

    def _ask_name(self, dialer: Dialer, timeout_s: float) -> Outcome:
        try:
            dialer.connect(Endpoint(self.address), self.name, PROBE, timeout_s).close()
        except OSError as e:
            return "refused" if isinstance(e, UnreachableError) and e.is_absent else "silent"
        return "open"


async def find_probe(endpoint: str, name: str, peer: str, dialer: Dialer | None) -> PortProbe | None:
    """Return a probe that reaches a process now. With any other, a firewall would later look like its death.

    Args:
        endpoint: The `Endpoint` at which the process asks to be probed.
        name: The name of its listener.
        peer: The address from which it calls. A client that hasn't proven the key can't have another host probed.
        dialer: Has the job's key. None if the lighthouse doesn't.
    """
    try:
        parsed = Endpoint.parse(endpoint)
    except ValueError:
        return None
    if dialer:
        addresses = parsed.addresses_from(dialer.public_host)
    else:
        addresses = [each for each in (parsed.private, parsed.public) if each and _is_same_host(each[0], peer)]
    for address in addresses:
        probe = PortProbe(address, name, dialer)
        if await probe.run(FIRST_PROBE_TIMEOUT_S if dialer else PROBE_TIMEOUT_S) == "open":
            return probe
    return None


def _is_same_host(host: str, peer: str) -> bool:
    with contextlib.suppress(ValueError):
        target = ipaddress.ip_address(host)
        caller = ipaddress.ip_address(peer.partition("%")[0])
        caller = getattr(caller, "ipv4_mapped", None) or caller  # for dual-stack sockets
        return target == caller or (target.is_loopback and caller.is_loopback)
    return False


async def probe_port(address: Address, timeout_s: float = PROBE_TIMEOUT_S) -> Outcome:
    """Try to connect to an address and return the outcome."""
    try:
        async with asyncio.timeout(timeout_s):
            _, writer = await asyncio.open_connection(*address)
        writer.close()
    except ConnectionRefusedError:
        return "refused"
    except (OSError, ValueError):  # a timeout too, or a malformed scope in an IPv6 address
        return "silent"
    return "open"
