"""Two hosts, simulated by network namespaces with a veth link, with one group on each.

The groups have separate run directories, so a restarted group can recover its state only over the network.
"""

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import in_full
from holds import StepLimit
from hosts import Job, Network
from runs import eventually

from outlast.audit import audit
from outlast.core.events import read_events
from tests.system.faults.test_two_hosts import network as network


@pytest.fixture
def ipv6_network() -> Iterator[Network]:
    """Create two hosts that reach each other only over IPv6."""
    with Network("fd00::1", "fd00::2").made() as made:
        yield made


@pytest.mark.timing
def test_a_group_heals_over_a_slow_link_while_the_other_trains(ipv6_network: Network, tmp_path: Path) -> None:
    """The state takes longer than a step and an update less, so each rank replays the updates that it missed."""
    network = ipv6_network
    job = Job(network, tmp_path, 16, training__min_unit_ms=550)
    for side in (0, 1):
        job.wait_step(side, 2)
    os.kill(job.groups[1].pid, signal.SIGKILL)
    job.groups[1].end()
    network.slow_down("1500kbit")
    job.groups[1] = job.start(1)
    eventually(lambda: [e for e in job.events(1, "heal") if e["replayed"]], "the group replays the missed updates")
    network.slow_down("")
    job.same_bits()
    healed = job.events(1, "heal")[0]
    began = healed["t"] - healed["seconds"]
    assert [e for e in job.events(0, "commit") if began < e["t"] < healed["t"]], "the other group kept training"
    assert job.step(1) == 16


@pytest.mark.parametrize("down_s", [5, *in_full(20)])
def test_the_link_goes_down_for_a_while(network: Network, tmp_path: Path, down_s: int) -> None:
    """The host with the lighthouse keeps training. The other one waits, and then rejoins."""
    limit = StepLimit(tmp_path / "limit", 5)
    job = Job(network, tmp_path, 12, limit=limit, training__min_unit_ms=50)
    for side in (0, 1):
        job.wait_step(side, 3)
    network.plug("down")
    limit.allow(8)
    time.sleep(down_s)
    eventually(lambda: job.step(0) == 8, "the host with the lighthouse trains alone")
    assert [group.popen.poll() for group in job.groups] == [None, None]
    steps = [job.step(side) for side in (0, 1)]
    assert steps[0] > steps[1], "only the side that reaches the lighthouse keeps training"
    network.plug("up")

    def has_rejoined() -> bool:
        return [step for step, _ in job.events(0, "quorum")[-1]["members"].values()] == [steps[0]] * 2

    eventually(has_rejoined, "the other host has caught up")
    limit.release()
    job.wait_step(1, steps[0] + 1)
    job.same_bits()
    assert [e for e in job.events(1, "heal") if e["step"] > steps[1]]


def test_ranks_exchange_and_heal_through_different_interfaces(network: Network, tmp_path: Path) -> None:
    network.add_link()
    options = {"fault_tolerance__interface": "eth1,eth2", "fault_tolerance__min_replica_size": 2}
    job = Job(network, tmp_path, 12, training__min_unit_ms=100, **options)
    job.wait_step(1, 3)
    first, second = (network.received_bytes(1, link) for link in ("eth1", "eth2"))
    assert first / 2 < second < first, "each link carries one rank's gradients, and the first also the quorums"
    os.kill(job.groups[1].pid, signal.SIGKILL)
    job.groups[1].end()
    listeners = network.listeners(0)
    (rank1,) = {process.split(",fd")[0] for address, process in listeners.items() if address.startswith("10.0.1.1:")}
    on_first_link = [
        address for address in listeners if address.startswith("10.0.0.1:") and rank1 in listeners[address]
    ]
    assert not on_first_link
    job.groups[1] = job.start(1)
    job.same_bits()
    assert job.events(1, "heal")


@pytest.mark.timing
@pytest.mark.parametrize("cause", ["link", *in_full("straggler")])
def test_a_slow_link_is_reported_once_and_a_straggler_never(network: Network, tmp_path: Path, cause: str) -> None:
    module = (
        "import time\n"
        "from outlast.trainer import Trainer\n"
        "class TakesTurns(Trainer):\n"
        "    def batch(self, samples):\n"
        "        is_slow = (self.step + self.config.fault_tolerance.replica_id) % 2\n"
        f"        time.sleep({0.1 * (cause == 'straggler')} * is_slow)\n"
        "        return super().batch(samples)\n"
    )
    for side in (0, 1):
        (tmp_path / f"machine{side}").mkdir()
        (tmp_path / f"machine{side}" / "straggler.py").write_text(module)
    if cause == "link":
        network.slow_down("8mbit")
    options = {"job__trainer": "straggler:TakesTurns", "fault_tolerance__min_replica_size": 2}
    job = Job(network, tmp_path, 45, (1, 1), fault_tolerance__detection=2, **options)
    codes, output = [group.end() for group in job.groups], "".join(group.output() for group in job.groups)
    assert codes == [0, 0], output
    assert output.count("notice: exchanging gradients") == (cause == "link"), output


@pytest.mark.parametrize(
    ("codec", "sync_steps", "ranks"),
    [
        ("int4", 2, (1, 1)),
        *in_full(("fp32", 8, (2, 2)), ("int8", 4, (1, 2)), ("fp32", 8, (2, 1))),
    ],
)
@pytest.mark.timing  # the number of replayed updates depends on how fast the group catches up
def test_a_semi_sync_group_rejoins_with_one_copy(
    network: Network, tmp_path: Path, codec: str, sync_steps: int, ranks: tuple[int, int]
) -> None:
    """The state takes several rounds to arrive. The kernel counts the bytes until the group has caught up."""
    ft = {"semi_sync_method": "diloco", "sync_steps": sync_steps, "codec": codec, "detection": "wan"}
    size = {"model__dim": 96, "model__ffn_dim": 256, "training__global_batch_size": 4, "training__min_unit_ms": 250}
    job = Job(network, tmp_path, 10_000, ranks, **{f"fault_tolerance__{k}": v for k, v in ft.items()}, **size)
    job.wait_step(1, 2)
    os.kill(job.groups[1].pid, signal.SIGKILL)
    job.groups[1].end()
    network.slow_down("3mbit")
    received_before, killed_at = network.received_bytes(1), time.time()
    job.groups[1] = job.start(1)
    eventually(lambda: [e for e in job.events(1, "plan") if e["t"] > killed_at], "the group takes part in a round")
    received, until = network.received_bytes(1) - received_before, time.time()
    eventually(lambda: [e for e in job.events(1, "commit") if e["t"] > killed_at], "the group commits a round")
    for group in job.groups:
        os.kill(group.pid, signal.SIGTERM)
    for group in job.groups:
        group.end()
    report = audit([e for side in (0, 1) for e in read_events(job.run_dir(side))])
    assert report.broken == () and report.digests_equal

    first, *later = [e for e in job.events(1, "heal") if e["t"] > killed_at]
    assert first["copied"] and first["replayed"] >= 1, "the peer must have committed rounds during the copy"
    assert not any(e["copied"] for e in later)
    assert sum(e["replayed"] for e in later) <= 2, "the peer waits only for the newest updates, during its own round"
    parameters = job.events(1, "start")[-1]["parameters"]
    updates = sum(e["replayed"] for e in (first, *later))
    exchanges = sum(e["t"] < until for e in job.events(1, "commit") if e["t"] > killed_at) + 1
    expected = parameters * (16 + (updates + exchanges) * {"int4": 0.532, "int8": 1.032, "fp32": 4}[codec])
    assert 16 * parameters < received < 1.15 * expected + 200_000, "packet headers and quorums account for the margin"
