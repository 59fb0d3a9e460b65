"""On hosts with separate disks, a lost leader changes neither the downloaded files nor the main process's values.

`LEADER_SEEDS=3,10-12` selects seeds. A seed's directory keeps the script, and each host's output and disk.
"""

import json
import os
import signal
import socket
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from cases import by_check
from forked import FRAMEWORKS, TORCH, ForkServer, outlast
from holds import StepLimit
from main_process_scripts import LOGS, STEPS, Scenario, draw_scenario
from runs import TIMEOUT_S, Event, Shell, eventually
from safetensors.torch import load_file

from outlast.core.events import from_ranges, read_events
from outlast.errors import EXIT_STOPPED

SELECTED_SEEDS = sorted(from_ranges(os.environ.get("LEADER_SEEDS", "")))


class Host:
    """A launcher with a disk of its own, which shares only the store with the others."""

    def __init__(self, root: Path, name: str, scenario: Scenario, env: dict[str, str]) -> None:
        self.disk = root / name
        self.disk.mkdir()
        (self.disk / "train.py").write_text(scenario.script())
        command = (
            f"outlast launch train.py --data-parallel {scenario.num_hosts} --groups 1 --with-others --page off "
            f"--checkpoint.store {root / 'store'} --checkpoint.interval {scenario.checkpoint_every} "
            "--fault_tolerance.interface lo"
        )
        server = server_of(scenario)
        self.shell = Shell(root / f"{name}.out", command, self.disk, {**server.env, **env}, server=server)

    def events(self, kind: str) -> list[Event]:
        """Return the events of one kind, in chronological order."""
        events = (event for log in self.disk.glob("runs/*/events") for event in read_events(log.parent))
        return sorted((event for event in events if event["kind"] == kind), key=lambda event: event["t"])

    def wait_for_quorum(self, step: int, num_groups: int) -> None:
        """Wait until this host is in a quorum of that many groups, which have all committed a step."""

        def has_formed() -> bool:
            assert self.shell.popen.poll() is None, self.shell.output()
            quorums = ([member[0] for member in event["members"].values()] for event in self.events("quorum"))
            return [step] * num_groups in quorums

        eventually(has_formed, f"a quorum of {num_groups} after step {step}; see {self.shell.out}")

    def kill(self) -> None:
        """Kill all processes of this host, none of which gets to notice the death of another."""
        launcher = psutil.Process(self.shell.pid)
        processes = [launcher, *launcher.children(recursive=True)]
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in reversed(processes):
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(number)


def server_of(scenario: Scenario) -> ForkServer:
    return TORCH if scenario.framework == "loop" else FRAMEWORKS


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """The socket on which the leader waits for its fault, once it has begun the scenario's `fault_step`."""
    with tempfile.TemporaryDirectory() as short, socket.create_server(f"{short}/s", family=socket.AF_UNIX) as server:
        server.settimeout(TIMEOUT_S)
        yield server


def run_pool(root: Path, scenario: Scenario, listener: socket.socket) -> list[Host]:
    """Train on a pool that loses its leader, and return the other hosts once they have finished."""
    limit = StepLimit(root / "limit", scenario.join_step)
    env = {"OUTLAST_TOKEN": "0123456789abcdef", "FAULT_SOCKET": listener.getsockname(), **limit.env}
    hosts = [Host(root, "a", scenario, env)]
    if scenario.join_step:
        hosts[0].wait_for_quorum(scenario.join_step, 1)
    hosts += [Host(root, name, scenario, env) for name in "bc"[: scenario.num_hosts - 1]]
    for step in (scenario.join_step, scenario.stored_step):
        limit.allow(step)
        for host in hosts:
            host.wait_for_quorum(step, len(hosts))
    if scenario.fault == "kill":
        eventually(lambda: is_stored(root, hosts), f"the store has a checkpoint and the leader's files; see {root}")

    limit.allow(STEPS - 1)
    with listener.accept()[0] as connection:
        listener.close()
        name, step = connection.recv(100).decode().split()
        assert int(step) == scenario.fault_step
        (leader,) = (host for host in hosts if host.disk.name == name)
        for host in hosts:  # the lighthouse may be on the leader's host, and must have passed on its last report
            host.wait_for_quorum(scenario.fault_step - 1, len(hosts))
        if scenario.fault == "kill":
            leader.kill()
        else:
            os.kill(leader.shell.pid, signal.SIGTERM)
    assert leader.shell.end() == (-signal.SIGKILL if scenario.fault == "kill" else EXIT_STOPPED), leader.shell.output()
    leader.disk.rename(root / f"{name}-lost")
    hosts.remove(leader)

    limit.release()
    for host in hosts:
        assert host.shell.end() == 0, host.shell.output()
    return hosts


def result_files(directory: Path) -> dict[str, Path]:
    """Return the script's own files by name, and the trainer's log and models."""
    patterns = ("results/*", "out/**/metrics.csv", "out/**/*.ckpt", "out/checkpoint-*/model.safetensors")
    return {str(path.relative_to(directory)): path for pattern in patterns for path in directory.glob(pattern)}


def is_stored(root: Path, hosts: list[Host]) -> bool:
    """Return whether the store has a checkpoint, and the logs and the script's own files as the leader has them."""
    files = (item for host in hosts for item in result_files(host.disk).items())
    awaited = [(name, path.read_bytes()) for name, path in files if name.startswith("results/") or path.name in LOGS]
    longest = dict(sorted(awaited, key=lambda item: len(item[1])))  # a follower may have the beginning of a log
    with suppress(FileNotFoundError):
        has_files = all((root / "store/outputs" / name).read_bytes() == data for name, data in longest.items())
        return has_files and any(root.glob("store/checkpoints/*/manifest.json"))
    return False


def contents(path: Path) -> Any:
    """Return what a file holds, as plain values."""
    match path.suffix:
        case ".pt":
            value = torch.load(path)
        case ".ckpt":
            value = torch.load(path, weights_only=False)["state_dict"]
        case ".safetensors":
            value = load_file(path)
        case _:
            return path.read_text()
    return json.loads(json.dumps(value, default=torch.Tensor.tolist))


def check_log(name: str, found: list[str], expected: list[str], scenario: Scenario) -> None:
    """Assert that a log has the expected lines, of which the last `STEPS` are one for each step."""
    num_headers = len(expected) - STEPS
    assert found[:num_headers] == expected[:num_headers] and {*found} <= {*expected}, (name, found)
    steps = [expected.index(line) + 1 - num_headers for line in found[num_headers:]]
    assert {*range(1, STEPS + 1)} - {*steps} <= {*scenario.unstored_steps}, f"{name} has the steps {steps}"
    num_rollbacks = sum(later <= earlier for earlier, later in pairwise(steps))
    assert min(steps) == 1 and num_rollbacks <= scenario.may_lose_steps, f"{name} has the steps {steps}"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SELECTED_SEEDS or by_check([0, 1, 2, 3], full=range(50)))
def test_a_change_of_leader_changes_no_result(seed: int, tmp_path: Path, listener: socket.socket) -> None:
    scenario = draw_scenario(seed)
    print(f"seed {seed}, in {tmp_path}: {scenario}")
    (tmp_path / "plain.py").write_text(scenario.script(is_plain=True))
    code, output = server_of(scenario).run(tmp_path / "plain", [tmp_path / "plain.py"])
    assert code == 0, output

    survivors = run_pool(tmp_path, scenario, listener)
    download = outlast("download", tmp_path / "store", tmp_path / "download")
    assert download.returncode == 0, download.stdout + download.stderr

    found = result_files(tmp_path / "download")
    expected = result_files(tmp_path / "plain")
    assert sorted(found) == sorted(expected)
    for name, path in expected.items():
        if path.name in LOGS:
            check_log(name, contents(found[name]).splitlines(), contents(path).splitlines(), scenario)
        else:
            is_equal = contents(found[name]) == contents(path)  # pytest would take minutes to show a difference
            assert is_equal, f"{found[name]} differs from {path}"
    for host in survivors:
        steps = [event["step"] for event in host.events("commit")]
        assert scenario.may_lose_steps or steps == sorted({*steps}), f"{host.disk} has committed the steps {steps}"
        assert scenario.fault == "kill" or "warning:" not in host.shell.output(), host.shell.output()
