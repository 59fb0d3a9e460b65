"""The syntax of `fault_tolerance.port_range` and `fault_tolerance.public_address`."""

import re
from collections.abc import Iterable

MIN_PORT = 1024
"""The lowest port on which a process can listen without privileges."""
MAX_PORT = 65535


def parse_ports(text: str) -> tuple[int, ...]:
    """Return the ports of a list such as `30000-30002,30010`, in order. Empty if it is malformed or repeats a port."""
    ports: dict[int, None] = {}
    for item in text.split(","):
        if not (found := re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", item.strip())):
            return ()
        span = range(int(found[1]), int(found[2] or found[1]) + 1)
        if not span or span[0] == 0 or span[-1] > MAX_PORT or not ports.keys().isdisjoint(span):
            return ()
        ports |= dict.fromkeys(span)
    return tuple(ports)


def format_ports(ports: Iterable[int]) -> str:
    """Return a list that `parse_ports` reads."""
    return ",".join(map(str, ports))


def split_public_address(text: str) -> tuple[str, str]:
    """Return the two parts of `HOST:PORTS`, of which the second is optional. Both are empty if it is malformed."""
    found = re.fullmatch(r"(\[[0-9a-fA-F:.]+\]|[0-9a-zA-Z._-]+)(?::([0-9, -]+))?", text)
    return (found[1].strip("[]"), found[2] or "") if found else ("", "")
