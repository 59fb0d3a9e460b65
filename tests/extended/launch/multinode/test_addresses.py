"""The addresses and ports that the hosts of a pool advertise, in network namespaces without a route out."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from forked import outlast
from hosts import Network, ip
from runs import Shell, eventually

from outlast.core.events import read_events

SCRIPT = """
import os, time, torch, torch.distributed.fsdp, outlast

torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
if int(os.environ["WORLD_SIZE"]) > 1:
    torch.distributed.fsdp.fully_shard(model)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("unused", model, optimizer, steps=10**6, microbatches=4) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.3)
            microbatch.backward(model(torch.randn(4, 8)).square().mean(), 1)
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.fixture
def network() -> Iterator[Network]:
    """Yield two hosts whose `eth1` are connected, without a default route."""
    with Network().made() as made:
        yield made


def add_interface(host: str, name: str, address: str, *, is_default: bool = True) -> None:
    """Give a host an interface that leads nowhere."""
    ip("-n", host, "link", "add", name, "up", "type", "bridge")
    ip("-n", host, "address", "add", address, "dev", name, *["nodad"] * (":" in address))
    if is_default:
        ip("-n", host, "-6" if ":" in address else "-4", "route", "add", "default", "dev", name)


def inside(host: str, *command: str) -> str:
    return subprocess.run(["ip", "netns", "exec", host, *command], check=True, capture_output=True, text=True).stdout


def launch(network: Network, side: int, directory: Path, flags: str = "") -> Shell:
    (disk := directory / str(side)).mkdir()
    (disk / "train.py").write_text(SCRIPT)
    line = f"outlast launch train.py --groups 1 --with-others --checkpoint.store ../store --page off {flags}"
    return Shell(directory / f"{side}.out", line, disk, {"OUTLAST_TOKEN": "secret"}, network.names[side])


def wait_for_line(launcher: Shell, text: str) -> str:
    return eventually(lambda: [line for line in launcher.output().splitlines() if text in line], text)[0]


def test_a_routable_address_is_preferred_to_a_link_local_one_and_to_a_bridge(network: Network) -> None:
    def chosen(towards: str = "") -> str:
        code = f"from outlast.utils.host.sockets import address_towards; print(address_towards({towards!r}))"
        return inside(host, sys.executable, "-c", code).strip()

    host = network.names[0]
    add_interface(host, "docker0", "172.17.0.1/16", is_default=False)
    ip("-n", host, "link", "del", "eth1")
    network.add_link()  # so that it is listed after the bridge
    assert chosen() == "10.0.1.1"
    add_interface(host, "v4if0", "169.254.172.2/22")
    add_interface(host, "eth0", "fd00:1::2/64")
    assert (chosen(), chosen("10.9.9.9"), chosen("169.254.172.1")) == ("fd00:1::2", "fd00:1::2", "169.254.172.2")


@pytest.mark.parametrize(
    ("is_connected", "remedy"), [(True, "--fault_tolerance.interface=eth1"), (False, "--network host")]
)
def test_a_joiner_probes_the_candidates_and_names_a_remedy(network, tmp_path, is_connected, remedy) -> None:
    for host in network.names:
        add_interface(host, "eth0", "172.17.0.2/16")
    network.plug("up" if is_connected else "down")
    wait_for_line(launch(network, 0, tmp_path), "lighthouse at 172.17.0.2:")
    assert remedy in wait_for_line(launch(network, 1, tmp_path), "network partition")


def test_a_short_token_on_a_public_address_is_reported_once(network: Network, tmp_path: Path) -> None:
    add_interface(network.names[0], "eth0", "11.0.0.1/24")
    wait_for_line(launcher := launch(network, 0, tmp_path), "lighthouse at 11.0.0.1:")
    assert launcher.output().count("11.0.0.1 is a public address, and OUTLAST_TOKEN has only 6 characters") == 1


def test_all_listeners_stay_in_the_port_range(network: Network, tmp_path: Path) -> None:
    def open_ports(side: int) -> list[str]:
        return sorted(address for address in network.listeners(side) if not address.startswith("127."))

    def has_trained_together() -> bool:
        events = [e for log in tmp_path.glob("1/runs/*/events") for e in read_events(log.parent)]
        return any(e["kind"] == "commit" and len(e["by"]) == 2 for e in events)

    flags = "--ranks-per-group=2 --fault_tolerance.port_range=40000-40002"
    wait_for_line(launch(network, 0, tmp_path, flags), "lighthouse at")
    second = launch(network, 1, tmp_path, flags)
    eventually(has_trained_together, "both hosts train")
    assert open_ports(0) == ["10.0.0.1:40000", "10.0.0.1:40001", "10.0.0.1:40002"]
    assert open_ports(1) == ["10.0.0.2:40000", "10.0.0.2:40001"]
    assert "warning:" not in second.output()


def test_no_outgoing_connection_takes_a_port_that_a_restart_or_the_lighthouse_needs(network, tmp_path) -> None:
    wait_for_line(launch(network, 0, tmp_path), "lighthouse at")
    wait_for_line(launch(network, 1, tmp_path, "--fault_tolerance.port_range=20000-20001"), "lighthouse at")
    inside(network.names[1], "sh", "-c", "echo 20000 20001 > /proc/sys/net/ipv4/ip_local_port_range")
    code = "import errno, socket; print(errno.errorcode[socket.socket().connect_ex(('10.0.0.1', 9))])"
    assert inside(network.names[1], sys.executable, "-c", code).strip() == "EADDRNOTAVAIL"


@pytest.mark.parametrize(("value", "message"), [("30000", "this host needs 4"), ("30999-30000", "like 30000-30002")])
def test_an_unusable_port_range_is_rejected_in_one_line(tmp_path: Path, value: str, message: str) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = "--with-others", "--groups=3", "--run-dir=run", "--fault_tolerance.host=127.0.0.1"
    done = outlast("launch", "train.py", *flags, f"--fault_tolerance.port_range={value}", cwd=tmp_path)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2 and message in line
