"""IPv6 for the lighthouse, the all-reduce, heals and the store of a group's ranks."""

import socket
from pathlib import Path
from typing import Any

import pytest
from runs import Launch

from outlast.config import host_and_port, host_port
from outlast.errors import ConfigError
from outlast.utils.sockets import family_of, interfaces, is_loopback, listen


@pytest.mark.full
@pytest.mark.timing
def test_an_ipv6_only_run_is_bitwise_identical(tmp_path: Path) -> None:
    with listen("::1") as listener:
        port = listener.getsockname()[1]
    network: dict[str, Any] = {"fault_tolerance__host": "::1", "fault_tolerance__lighthouse": f"http://[::1]:{port}"}
    network["fault_tolerance__min_replica_size"] = 2  # the run can't finish before the killed group rejoins
    run = Launch(tmp_path / "run", 2, "kill g1 at step 4", ranks=2, training__steps=12, **network)
    run.same_bits(training__steps=12)
    assert run.events("heal"), "the killed group healed from its peer"
    assert not [e for e in run.events("retry") if "groups connected" in e["cause"]], "no rendezvous failed"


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
