"""The address and the ports that a host advertises, from its settings and its provider's variables."""

import os
from contextlib import closing

import pytest

from outlast.config import FaultToleranceSettings
from outlast.config.sources.parser import Sources
from outlast.core.network import addresses
from outlast.core.network.addresses import RANK_INTERFACE, endpoint_of, open_rank_port
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.command_line.setting_sources import with_stored_run
from outlast.launch.helpers.lighthouse import free_port
from outlast.launch.multinode import host_address
from outlast.launch.multinode.host_address import network_warnings, with_default_detection, with_public_address
from outlast.launch.rank import rank_setup
from outlast.launch.replicas.host_ports import HostPorts
from outlast.launch.script import read_options
from outlast.utils.host.sockets import LOOPBACK
from outlast.utils.processes.rank_env import RankEnv

VAST = {"PUBLIC_IPADDR": "203.0.113.7", "VAST_TCP_PORT_22": "40022", "VAST_TCP_PORT_8080": "40080"}
RUNPOD = {"RUNPOD_PUBLIC_IP": "203.0.113.7", "RUNPOD_TCP_PORT_22": "40022", "RUNPOD_TCP_PORT_8888": "40088"}
MAPPED = VAST | {"VAST_TCP_PORT_5000": "41007", "VAST_TCP_PORT_5001": "40003"}
LABELED = MAPPED | {"VAST_TCP_PORT_70000": "42000", "VAST_TCP_PORT_70001": "42009"}


def options_with(settings: str) -> LaunchOptions:
    flags = [f"--fault_tolerance.{setting}" for setting in settings.split()]
    args = ["--with-others", "--checkpoint.store=memory://pool", "--groups=1", *flags]
    return read_options(Sources.from_args(args), has_mesh=False)


@pytest.mark.parametrize(
    ("env", "settings", "expected"),
    [
        (MAPPED, "", {5000: 41007, 5001: 40003}),
        (LABELED, "", {42000: 42000, 42009: 42009}),
        (LABELED, "port_range=5000-5999", {5000: 41007, 5001: 40003}),
        (RUNPOD | {"RUNPOD_TCP_PORT_70000": "2000", "RUNPOD_TCP_PORT_5000": "2001"}, "", {2000: 2000, 5000: 2001}),
        (MAPPED, "port_range=6001,6000 public_address=203.0.113.7:443-444", {6001: 443, 6000: 444}),
        ({}, "port_range=6000-6001 public_address=203.0.113.7", {6000: 6000, 6001: 6001}),
        (VAST, "", {}),
        (RUNPOD, "", {}),
        (MAPPED | {"VAST_TCP_PORT_5001": "none"}, "", {}),
        (MAPPED | {"PUBLIC_IPADDR": ""}, "", {}),
        (MAPPED, "interface=lo", {}),
        (MAPPED, "host=127.0.0.1", {}),
        (LABELED, "process_group=nccl", {}),
    ],
)
def test_the_advertised_ports(monkeypatch, env, settings, expected) -> None:
    monkeypatch.setattr(host_address, "free_ports", lambda _, ports: ports)
    ft = with_public_address(options_with(settings), env).config.fault_tolerance
    advertised = {port: endpoint_of(ft, "10.0.0.2", port).public for port in ft.ports}
    assert advertised == {port: ("203.0.113.7", public) for port, public in expected.items()}


def test_a_mapped_address_is_not_stored_for_the_next_host() -> None:
    ft = options_with("port_range=3000-3001 public_address=host:4000-4001").config.for_storage().fault_tolerance
    assert not ft.public_address and not ft.port_range


@pytest.mark.parametrize(("stored", "uses_mapped_ports"), [("127.0.0.2", True), ("127.0.0.3", False)])
def test_a_stored_address_is_a_choice_only_if_it_is_not_the_detected_one(
    monkeypatch, tmp_path, stored: str, uses_mapped_ports: bool
) -> None:
    monkeypatch.setattr(host_address, "free_ports", lambda _, ports: ports)
    monkeypatch.setattr(host_address, "address_towards", lambda _: "127.0.0.2")
    (tmp_path / "config.toml").write_text(f'[fault_tolerance]\nhost = "{stored}"\n')
    sources = with_stored_run(Sources.from_args(["--with-others", f"--run-dir={tmp_path}", "--groups=1"]))
    ft = with_public_address(read_options(sources, has_mesh=False), MAPPED).config.fault_tolerance
    assert ft.host == stored and bool(ft.public_address) == uses_mapped_ports


@pytest.mark.parametrize(
    ("env", "settings", "host", "expected"),
    [
        (MAPPED, "", "10.0.0.2", "wan"),
        (VAST, "", "10.0.0.2", "lan"),
        ({}, "public_address=[2001:db8::7]", "10.0.0.2", "wan"),
        ({}, "public_address=[2001:db8::7] detection=lan", "10.0.0.2", "lan"),
        ({}, "", "11.0.0.1", "wan"),
        ({}, "join_timeout_ms=3000", "11.0.0.1", "lan"),
        ({}, "host=11.0.0.1", "11.0.0.1", "lan"),
    ],
)
def test_a_public_address_changes_the_default_detection(monkeypatch, env, settings, host, expected) -> None:
    monkeypatch.setattr(host_address, "free_ports", lambda _, ports: ports)
    options = with_default_detection(with_public_address(options_with(settings), env), host)
    assert options.config.fault_tolerance.detection == expected


@pytest.mark.parametrize(
    "settings",
    [
        *(f"port_range={text}" for text in ("x", "3001-3000", "80-2000", "65000-70000", "3000,3000", "3000,")),
        *(f"public_address={text}" for text in ("http://host", "host:", "host:0", "2001:db8::7", "0.0.0.0")),
        "public_address=host:4000",
        "public_address=host:4000 port_range=3000-3001",
    ],
)
def test_malformed_settings_are_rejected(settings: str) -> None:
    with pytest.raises(ConfigError, match=f"{settings.partition('=')[0]} = .*: expected"):
        options_with(settings)


def test_a_rank_and_the_lighthouse_each_have_their_port_and_too_few_are_rejected(monkeypatch) -> None:
    first = free_port()
    second = free_port(LOOPBACK, range(first + 1, first + 100))
    options = options_with(f"port_range={first},{second}")
    with closing(HostPorts(options, LOOPBACK)) as ports:
        assert ports.lighthouse_endpoint(LOOPBACK).private == (LOOPBACK, second)
        sock, endpoint = open_rank_port(options.config.fault_tolerance, LOOPBACK)
        assert endpoint.private == (LOOPBACK, first)
        monkeypatch.setattr(os, "environ", ports.rank_env)
        monkeypatch.setattr(addresses, "PORT_WAIT_S", 0.0)
        with pytest.raises(ConfigError, match="no free port"):
            open_rank_port(options.config.fault_tolerance, LOOPBACK)
    with sock, pytest.raises(ConfigError, match=r"has 1 free port, but this host needs 2 \(1 for its ranks"):
        HostPorts(options, LOOPBACK)


@pytest.mark.parametrize(
    ("settings", "host", "token", "expected"),
    [
        ("", "11.0.0.1", "x" * 16, ""),
        ("process_group=nccl", "10.0.0.1", "short", ""),
        ("", "11.0.0.1", "short", "has only 5 characters"),
        ("", "10.0.0.1", "", ""),
        ("public_address=host process_group=nccl", "10.0.0.1", "x" * 16, "needs a private network"),
        ("port_range=3000-3009 process_group=nccl", "10.0.0.1", "short", "also listens on the ports"),
    ],
)
def test_warnings(settings, host, token, expected) -> None:
    warnings = network_warnings(options_with(settings), host, token)
    assert len(warnings) == bool(expected) and all(expected in warning for warning in warnings)


@pytest.mark.parametrize(("settings", "host"), [("", "11.0.0.1"), ("public_address=host", "10.0.0.1")])
def test_a_public_address_needs_a_token(settings, host) -> None:
    with pytest.raises(ConfigError, match="OUTLAST_TOKEN is not set"):
        network_warnings(options_with(settings), host, "")


@pytest.mark.parametrize(
    ("variable", "setting", "size", "listener", "gloo"),
    [("", "", 2, None, "lo"), ("ib0", "", 2, "ib0", "lo"), ("ib0", "a,b", 2, "b", "lo"), ("", "a,b", 4, "b", "b")],
)
def test_gloo_leaves_loopback_only_in_a_group_that_spans_hosts(monkeypatch, variable, setting, size, listener, gloo):
    env = {"GLOO_SOCKET_IFNAME": variable} if variable else {}
    ft = FaultToleranceSettings(enable=True, host="203.0.113.7", interface=setting)
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", env)
        for _ in range(2):  # a launched script may start the built-in trainer
            rank_setup._select_interfaces(ft, RankEnv(rank=1, size=size, local_rank=1, local_size=2))
    assert (env.get(RANK_INTERFACE), env["GLOO_SOCKET_IFNAME"]) == (listener, gloo)
