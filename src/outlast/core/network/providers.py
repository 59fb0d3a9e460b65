"""The public address and the mapped ports that a GPU provider announces in a container's environment.

https://docs.vast.ai/guides/instances/connect/networking
https://docs.runpod.io/pods/configuration/expose-ports
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass

from outlast.config.ports import MAX_PORT, MIN_PORT, split_public_address

FIRST_LABEL = 70000
"""A requested port from this number up is only a label. Its variable has a port that is the same inside and outside."""
_JUPYTER_PORTS = (8080, 8888)
_VARIABLES = {
    "Vast.ai": ("PUBLIC_IPADDR", "VAST_TCP_PORT_"),
    "RunPod": ("RUNPOD_PUBLIC_IP", "RUNPOD_TCP_PORT_"),
}
"""For each provider, the variable with the public address, and the prefix of those with the ports."""


@dataclass(frozen=True)
class ProviderPorts:
    """The ports that a provider maps to this container, except those of ssh and Jupyter.

    Attributes:
        provider: The provider's name.
        public_host: The public address.
        public_ports: The public port for each of the container's.
        labeled: The container's ports that were requested with a label.
    """

    provider: str
    public_host: str
    public_ports: Mapping[int, int]
    labeled: frozenset[int]


def read_provider_ports(env: Mapping[str, str]) -> ProviderPorts | None:
    """Return what the environment says about mapped ports, or None if it isn't that of a known provider."""
    for provider, (host_variable, prefix) in _VARIABLES.items():
        host, _ = split_public_address(env.get(host_variable, "").strip())
        requests = _read_requests(env, prefix)
        if not (host and requests):
            continue
        public_ports: dict[int, int] = {}
        for requested, public in requests.items():
            port = public if requested >= FIRST_LABEL else requested
            if MIN_PORT <= port <= MAX_PORT and port not in _JUPYTER_PORTS:
                public_ports[port] = public
        labeled = frozenset(public for requested, public in requests.items() if requested >= FIRST_LABEL)
        return ProviderPorts(provider, host, public_ports, labeled)
    return None


def _read_requests(env: Mapping[str, str], prefix: str) -> dict[int, int]:
    """Return the public port for each port or label that the user has requested."""
    requests: dict[int, int] = {}
    for name, value in sorted(env.items()):
        found = re.fullmatch(rf"{prefix}([0-9]{{1,9}})=([0-9]{{1,5}})", f"{name}={value.strip()}")
        if found and 0 < int(found[2]) <= MAX_PORT:
            requests[int(found[1])] = int(found[2])
    return requests
