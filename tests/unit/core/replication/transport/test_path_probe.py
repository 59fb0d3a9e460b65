"""A probe measures both directions of a path, and says which side can't connect."""

import socket
from contextlib import ExitStack, closing

import pytest
from listeners import address_at, address_of, open_network, treat_loopback_as_a_network

from outlast.core.replication.transport.path_probe import PathProbe


@pytest.fixture
def open_probe():
    """Yield a function that returns a new member's probe and address. It may advertise another address instead."""
    with ExitStack() as stack:

        def open_probe(name, advertised=None, timeout_s=30.0):
            network = stack.enter_context(closing(open_network(name)))
            probe = PathProbe(network, advertised or address_of(network), timeout_s)
            return stack.enter_context(closing(probe)), address_of(network)

        yield open_probe


@pytest.fixture
def unused_socket():
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock


@pytest.fixture
def remote(monkeypatch):
    treat_loopback_as_a_network(monkeypatch)
    monkeypatch.setattr("outlast.core.replication.transport.path_probe.is_local", lambda sock: False)


def test_each_path_to_another_host_has_a_rate_in_both_directions(open_probe, remote):
    members = {name: open_probe(name)[1] for name in ("g1:b", "g2:c")}
    result = open_probe("g0:a")[0].measure(members, 1 << 20)
    assert result.send_rates.keys() == result.receive_rates.keys() == members.keys()
    assert not result.unreachable and not result.unreachable_from


def test_a_path_within_a_host_has_no_rate(open_probe):
    result = open_probe("g0:a")[0].measure({"g1:b": open_probe("g1:b")[1]}, 1 << 20)
    assert not (result.send_rates or result.receive_rates or result.unreachable or result.unreachable_from)


def test_a_member_behind_a_closed_port_is_unreachable(open_probe, unused_socket):
    result = open_probe("g0:a")[0].measure({"g1:b": address_at(unused_socket)}, 0)
    assert "refused" in result.unreachable["g1:b"] and not result.unreachable_from


def test_a_member_that_cant_call_back_says_so(open_probe, remote, unused_socket):
    probe, _ = open_probe("g0:a", advertised=address_at(unused_socket))
    result = probe.measure({"g1:b": open_probe("g1:b")[1]}, 0)
    assert f":{unused_socket.getsockname()[1]} " in result.unreachable_from["g1:b"]
    assert not result.unreachable and result.receive_rates


def test_a_paused_member_is_not_unreachable(open_probe, unused_socket):
    unused_socket.listen()
    result = open_probe("g0:a", timeout_s=0.3)[0].measure({"g1:b": address_at(unused_socket)}, 0)
    assert not (result.unreachable or result.unreachable_from or result.receive_rates)
