"""An unchanged DDP script on two nodes has torchrun's weights and files. The nodes are launchers on loopback."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT
from runs import Shell, eventually

from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.launch.helpers.lighthouse import free_port

SCRIPT = ROOT / "tests/programs/ddp_with_files.py"


def files_in(directory: Path) -> dict[str, bytes]:
    """Return the script's results in a directory."""
    return {str(file.relative_to(directory)): file.read_bytes() for file in directory.glob("out/**/*.*")}


def plain_files(directory: Path, ranks: int = 2) -> dict[str, bytes]:
    """Return the results of the script under torchrun."""
    directory.mkdir()
    torchrun = ["-m", "torch.distributed.run", f"--nproc-per-node={ranks}", f"--master-port={free_port()}"]
    env = os.environ | {"PAUSES": str(directory), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    subprocess.run([sys.executable, *torchrun, "--master-addr=127.0.0.1", SCRIPT], cwd=directory, env=env, check=True)
    return files_in(directory)


class Nodes:
    """Runs the same command on several hosts, each of which has its own directory unless they share one.

    Args:
        directory: The test's directory.
        flags: The options that say how the hosts meet.
        is_shared: Whether they have one working directory.
    """

    def __init__(self, directory: Path, flags: str, is_shared: bool = False) -> None:
        self.directory = directory
        self.flags = flags
        self._is_shared = is_shared
        self._pauses = directory / "pauses"
        self._pauses.mkdir()
        self.live = dict[str, Shell]()

    def disk(self, name: str) -> Path:
        """Return a host's working directory."""
        return self.directory / ("shared" if self._is_shared else name)

    def start(self, name: str) -> Shell:
        """Start a host, and wait until its launcher is up."""
        self.disk(name).mkdir(exist_ok=True)
        options = "--page off --checkpoint.interval 4 --fault_tolerance.host 127.0.0.1"
        env = {"OUTLAST_TOKEN": "0123456789abcdef", "PAUSES": str(self._pauses)}
        command = f"outlast launch {SCRIPT} {options} {self.flags}"
        self.live[name] = Shell(self.directory / f"{name}.out", command, self.disk(name), env)
        self.wait_for_line(name, "run directory|is a spare")
        return self.live[name]

    def wait_for_line(self, name: str, pattern: str) -> None:
        """Wait until a host has printed something."""
        host = self.live[name]
        eventually(lambda: re.search(pattern, host.output()) or host.popen.poll() is not None, pattern)
        assert re.search(pattern, host.output()), self.output()

    def pause_after(self, *steps: int) -> None:
        """Make the script wait after some steps, until `go_on`."""
        for step in steps:
            (self._pauses / str(step)).touch()

    def wait_for_pause(self, step: int, checkpoint: int) -> None:
        """Wait until the script has paused after a step, and an earlier checkpoint would survive its host."""

        def is_safe() -> bool:
            if "--checkpoint.store" in self.flags:
                return checkpoint in CheckpointStore(str(self.directory / "store")).valid_steps()
            return checkpoint_files.newest_unverified_step(self.directory / "run") >= checkpoint

        def has_ended() -> bool:
            return all(host.popen.poll() is not None for host in self.live.values())

        eventually(lambda: (self._pauses.stat().st_mtime == step and is_safe()) or has_ended(), f"step {step}")
        assert not has_ended(), self.output()

    def go_on(self, step: int) -> None:
        """End the pause after a step."""
        (self._pauses / str(step)).unlink()

    def host_of(self, rank: int) -> str:
        """Return the live host that has last started a rank."""
        ranks = {name: re.findall(r"this host runs rank (\d)", host.output()) for name, host in self.live.items()}
        (name,) = (name for name, found in ranks.items() if found[-1:] == [str(rank)])
        return name

    def kill(self, name: str) -> None:
        """End a host without a notice."""
        host = self.live.pop(name)
        os.kill(host.pid, signal.SIGKILL)
        host.end()

    def stop(self, name: str, step: int) -> None:
        """Give a host notice while the script pauses after a step, and wait until it has exited."""
        os.kill(self.live[name].pid, signal.SIGTERM)
        self.wait_for_line(name, "SIGTERM: ")
        self.go_on(step)
        assert self.live[name].end() == 143, self.output()
        del self.live[name]

    def end(self, code: int = 0) -> None:
        """Wait for all remaining hosts to exit with a code."""
        assert {host.end() for host in self.live.values()} == {code}, self.output()

    def output(self) -> str:
        """Return what all hosts have printed."""
        return "".join(f"\n--- {file.stem}\n{file.read_text()}" for file in sorted(self.directory.glob("*.out")))

    def download(self) -> dict[str, bytes]:
        """Return the results in the store."""
        assert Shell(self.directory / "download.log", "outlast download store download", self.directory).end() == 0
        return files_in(self.directory / "download")


@pytest.fixture
def with_store(tmp_path: Path) -> Nodes:
    """Return hosts that share only a store."""
    return Nodes(tmp_path, f"--nnodes 2 --nproc-per-node 1 --checkpoint.store {tmp_path / 'store'}")


def test_either_node_is_replaced_by_one_with_an_empty_disk(with_store: Nodes) -> None:
    nodes = with_store
    nodes.pause_after(10, 15)
    nodes.start("a")
    nodes.start("b")
    nodes.wait_for_pause(10, checkpoint=8)
    survivor = nodes.host_of(1)
    nodes.kill(nodes.host_of(0))
    nodes.go_on(10)
    nodes.start("c")
    nodes.wait_for_pause(15, checkpoint=12)
    assert nodes.host_of(1) == survivor

    nodes.start("d")
    nodes.wait_for_line("d", "this host is a spare")
    nodes.stop(survivor, 15)
    nodes.end()
    assert {*re.findall(r"resumed from step (\d+)", nodes.live["c"].output())} == {"8", "15"}
    assert "warning" not in nodes.output()
    expected = plain_files(nodes.directory / "plain")
    assert files_in(nodes.disk("c")) == nodes.download() == expected
    assert files_in(nodes.disk("d")) == {name: data for name, data in expected.items() if "1." in name}
    journals = "".join(file.read_text() for file in nodes.directory.glob("?/runs/*/written/nodes/*/written/*.jsonl"))
    assert "rank1.log" in journals and ".safetensors" not in journals, "a shard of a checkpoint is no result"
