"""Parsing and validation of IPv6 addresses."""

import socket

import pytest

from outlast.config import host_and_port, host_port
from outlast.errors import ConfigError
from outlast.utils.host.sockets import family_of, interfaces, is_loopback, listen


@pytest.mark.parametrize(("host", "written"), [("::1", "[::1]:5"), ("127.0.0.1", "127.0.0.1:5"), ("node1", "node1:5")])
def test_addresses_round_trip(host: str, written: str) -> None:
    assert host_port(host, 5) == written
    assert host_and_port(f"http://{written}") == (host, 5)


def test_address_families_and_wildcard_rejection() -> None:
    assert family_of("::1") == socket.AF_INET6
    assert family_of("127.0.0.1") == socket.AF_INET
    assert is_loopback("::1")
    assert {"127.0.0.1", "::1"} <= set(interfaces()["lo"])
    with pytest.raises(ConfigError, match="host = '::': expected a specific address"):
        listen("::")
