"""`outlast launch --with-others`: hosts that share a run directory find each other and survive each other's loss."""

import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from holds import Hold, StepLimit, hold_env
from hosts import Network
from runs import Event, Shell, end_all, eventually, reference, same_bits, settings

from outlast.audit import audit
from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.core.events import read_events
from outlast.errors import ConfigError
from outlast.launch.control import join_command, kill_command

STEPS = 24
COMMAND = "outlast launch --run-dir ../run --groups 1 --with-others"


@pytest.fixture
def network() -> Iterator[Network]:
    """Yield a simulated network of two hosts."""
    with Network().made() as made:
        yield made


class Hosts:
    """Starts launchers for one run on two hosts.

    Args:
        network: The two hosts.
        directory: The directory that they share.
        overrides: Config settings of the run.
    """

    def __init__(self, network: Network, directory: Path, **overrides: Any) -> None:
        self._network, self._directory = network, directory
        self._args = " ".join(settings(**{"training__steps": STEPS} | overrides))

    def launch(self, name: str, side: int, **env: str) -> Shell:
        """Start a launcher on host `side`, always with the same command."""
        directory = self._directory / name
        directory.mkdir()
        return Shell(
            self._directory / f"{name}.out", f"{COMMAND} {self._args}", directory, env, self._network.names[side]
        )

    def events(self, kind: str) -> list[Event]:
        """Return the run's events of one kind."""
        run = self._directory / "run"
        return [e for e in read_events(run) if e["kind"] == kind] if (run / "events").exists() else []

    def commits(self, group: int) -> int:
        """Return the number of steps that a group has committed."""
        return sum(e["group"] == group for e in self.events("commit"))


def test_training_continues_after_the_lighthouse_host_dies(network: Network, tmp_path: Path) -> None:
    """The first host runs the lighthouse, and later rejoins with its original command."""
    hosts, limit = Hosts(network, tmp_path), StepLimit(tmp_path / "limit", 12)
    env = limit.env | hold_env(Hold(2, groups=2), Hold(STEPS - 2, groups=2))
    first = hosts.launch("first", 0, **env)
    eventually(lambda: hosts.commits(0), "the first host trains")
    second = hosts.launch("second", 1, **env)
    eventually(lambda: [e for e in hosts.events("commit") if len(e["by"]) == 2], "the second one takes part")
    eventually(lambda: hosts.commits(REPLICA_IDS_PER_LAUNCHER), "the second one commits")
    os.kill(first.pid, signal.SIGKILL)
    first.end()
    before = hosts.commits(REPLICA_IDS_PER_LAUNCHER)
    limit.release()
    eventually(lambda: hosts.commits(REPLICA_IDS_PER_LAUNCHER) > before, "the second host continues alone")
    third = hosts.launch("third", 0, **env)
    assert (second.end(), third.end()) == (0, 0), second.output() + third.output()
    same_bits(tmp_path / "run", reference(1, training__steps=STEPS))
    assert "was lost; 1 group is left" in second.output() and "network partition" not in second.output()


def test_both_sides_of_a_network_partition_reach_identical_weights(network: Network, tmp_path: Path) -> None:
    hosts = Hosts(network, tmp_path, training__min_unit_ms=200, checkpoint__interval=3)
    launches = [hosts.launch(name, side) for side, name in enumerate(("first", "second"))]
    eventually(lambda: hosts.commits(0) and hosts.commits(REPLICA_IDS_PER_LAUNCHER), "both take part")
    network.plug("down")
    before = hosts.commits(0), hosts.commits(REPLICA_IDS_PER_LAUNCHER)
    eventually(
        lambda: hosts.commits(0) > before[0] and hosts.commits(REPLICA_IDS_PER_LAUNCHER) > before[1],
        "each continues alone",
    )
    network.plug("up")
    assert [launch.end() for launch in launches] == [0, 0], "".join(launch.output() for launch in launches)
    same_bits(tmp_path / "run", reference(1, training__steps=STEPS))


def test_a_partition_is_named_and_moves_the_lighthouse_once(network: Network, tmp_path: Path) -> None:
    hosts = Hosts(network, tmp_path, training__min_unit_ms=100, training__steps=10**6)
    launches = [hosts.launch(name, side) for side, name in enumerate(("first", "second"))]
    groups = 0, REPLICA_IDS_PER_LAUNCHER
    eventually(lambda: all(map(hosts.commits, groups)), "both take part")
    network.plug("down")
    eventually(lambda: all("network partition" in launch.output() for launch in launches), "both sides warn")
    before = {group: hosts.commits(group) for group in groups}
    eventually(lambda: all(hosts.commits(g) > n + 15 for g, n in before.items()), "each continues alone")
    network.plug("up")
    eventually(
        lambda: len([e for e in read_events(tmp_path / "run") if e["kind"] == "commit"][-1]["by"]) == 2, "they merge"
    )
    assert len([*(tmp_path / "run/machines").glob("lighthouse-*")]) == 2
    assert [launch.output().count("network partition") for launch in launches] == [1, 1]


@pytest.mark.timing  # the partition must end before the run does, and no other group may heal after it
def test_semi_sync_keeps_the_side_of_a_partition_that_did_more_work(network: Network, tmp_path: Path) -> None:
    """Both sides keep training. When the partition ends, the smaller side adopts the state of the larger."""
    semi_sync = {"fault_tolerance__semi_sync_method": "diloco", "fault_tolerance__sync_steps": 4}
    semi_sync |= {"fault_tolerance__group_size": 3, "training__global_batch_size": 12, "training__steps": 90}
    # A group that is cut off while it waits in an exchange would otherwise wait a minute, longer than the run takes.
    semi_sync["fault_tolerance__process_group_timeout_ms"] = 5000
    hosts = Hosts(network, tmp_path, training__min_unit_ms=80, **semi_sync)
    launches = [hosts.launch("first", 0), hosts.launch("second", 0), hosts.launch("third", 1)]
    groups = (0, REPLICA_IDS_PER_LAUNCHER, 2 * REPLICA_IDS_PER_LAUNCHER)
    eventually(lambda: all(map(hosts.commits, groups)), "all take part")
    network.plug("down")
    before = [hosts.commits(group) for group in groups]
    eventually(lambda: all(hosts.commits(g) > n + 2 for g, n in zip(groups, before, strict=True)), "both continue")
    network.plug("up")
    assert [launch.end() for launch in launches] == [0] * 3, "".join(launch.output() for launch in launches)
    verdict = audit(events := read_events(tmp_path / "run"))
    assert verdict.broken == () and verdict.finished
    healed = [e["group"] for e in events if e["kind"] == "heal"]
    assert f"g{healed[-1]}: finished" in launches[2].output()


def test_two_launches_on_one_host_are_controlled_separately(tmp_path: Path) -> None:
    run, args = tmp_path / "run", " ".join(settings(training__steps=10**6, training__min_unit_ms=60))
    launches = []
    try:
        for slot in range(2):
            (directory := tmp_path / str(slot)).mkdir()
            line = f"{COMMAND} --fault_tolerance.host=127.0.0.1 {args}"
            launches.append(Shell(tmp_path / f"{slot}.out", line, directory, {}))
            eventually(lambda slot=slot: len([*run.glob("launch*.sock")]) > slot, "the launch listens")

        def groups(kind: str) -> list[int]:
            return [e["group"] for e in read_events(run) if e["kind"] == kind]

        eventually(lambda: {0, REPLICA_IDS_PER_LAUNCHER} <= {*groups("commit")}, "both train")
        with pytest.raises(ConfigError, match=f"at most {REPLICA_IDS_PER_LAUNCHER} per launch"):
            join_command([str(run), f"--groups={REPLICA_IDS_PER_LAUNCHER}"])
        kill_command([str(run), f"g{REPLICA_IDS_PER_LAUNCHER}"])
        eventually(lambda: groups("died") == [REPLICA_IDS_PER_LAUNCHER], "the second launch's group dies")
        os.kill(launches[0].pid, signal.SIGTERM)
        launches[0].end()
        assert [file.name for file in run.glob("job*.json")] == [
            f"job-{socket.gethostname()}.g{REPLICA_IDS_PER_LAUNCHER}.json"
        ]
        join_command([str(run)])
        eventually(lambda: REPLICA_IDS_PER_LAUNCHER + 1 in groups("spawn"), "the remaining launch adds a group")
    finally:
        end_all()
