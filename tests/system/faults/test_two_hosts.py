"""Two hosts, simulated by network namespaces with a veth link, with one group on each.

The groups have separate run directories, so a restarted group can recover its state only over the network.
"""

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from holds import StepLimit
from hosts import LIGHTHOUSE, Job, Network
from manual import page_text
from runs import eventually

from outlast.core.run_dir import checkpoint_files
from outlast.errors import ConfigError
from outlast.trainer.config import Config, FaultTolerance
from outlast.trainer.launching.worker import configure_network
from outlast.utils.processes.rank_env import RankEnv


@pytest.fixture
def network() -> Iterator[Network]:
    """Create two hosts, and remove them after the test."""
    with Network().made() as made:
        yield made


def test_the_documentation_shows_the_lighthouse_command() -> None:
    assert f"\n    {LIGHTHOUSE}\n" in page_text("operations")


def test_a_group_heals_from_another_host(network: Network, tmp_path: Path) -> None:
    # The run can't end before the killed group is back.
    limit = StepLimit(tmp_path / "limit", 6)
    job = Job(network, tmp_path, 12, limit=limit, fault_tolerance__min_replica_size=2)
    for side in (0, 1):
        job.wait_step(side, 3)
    for side in (0, 1):
        for address in network.listeners(side):
            assert address.rpartition(":")[0] in ("127.0.0.1", network.hosts[side]), network.listeners(side)
    os.kill(job.groups[1].pid, signal.SIGKILL)
    job.groups[1].end()
    limit.release()
    died_at = job.step(1)
    job.groups[1] = job.start(1)
    eventually(lambda: [e for e in job.events(1, "heal") if e["step"] >= died_at], "the group heals")
    assert not checkpoint_files.checkpoint_steps(job.run_dir(1)), "this host has no checkpoint to resume from"
    job.wait_step(1, died_at + 1)
    job.same_bits()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"interface": "lo,nope1"}, "interface = 'nope1' has no address on this host"),
        ({"interface": "nope0"}, "interface = 'nope0' has no address on this host; available: lo (127.0.0.1"),
        ({"interface": "lo", "host": "10.0.0.1"}, "host = '10.0.0.1', but fault_tolerance.interface = 'lo' has 127.0"),
        ({"host": "192.0.2.77"}, "host = '192.0.2.77' isn't an address of this host"),
        ({"host": "no-such.invalid"}, "host = 'no-such.invalid' isn't an address of this host"),
        ({"host": "0.0.0.0"}, "host = '0.0.0.0': expected a specific address"),
        ({"lighthouse": "http://192.0.2.77:29510"}, "the lighthouse at http://192.0.2.77:29510 is on another host"),
    ],
)
def test_an_unusable_group_address_is_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as error:
        configure_network(Config(fault_tolerance=FaultTolerance(enable=True, **options)), RankEnv())
    assert message in str(error.value)
