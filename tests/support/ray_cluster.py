"""A Ray cluster whose nodes have their own processes, disks and network namespaces, without a route out.

`ray stop` kills processes by name, so each node is instead a PID namespace, which ends with its first process.
"""

import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from outlast.utils.processes.parent_death import die_with_parent

PORT, DASHBOARD = 6379, "http://127.0.0.1:8265"
TIMEOUT_S = 240.0
_FIND_ADDRESS = "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"
NO_PROBES = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "none",  # Ray would still report that the statistics are off
    # Without these, Ray Train's workers ask Google's metadata server.
    "TPU_NAME": "none",
    "TPU_WORKER_ID": "0",
    "TPU_TOPOLOGY": "none",
    "TPU_ACCELERATOR_TYPE": "none",
    _FIND_ADDRESS: "0",  # Ray would find its address by connecting a UDP socket to a public name server
    "AWS_EC2_METADATA_DISABLED": "true",
}
_JOIN = f"""
import os, sys, ray._private.services, ray.scripts.scripts
ray._private.services.node_ip_address_from_perspective = lambda _, host=sys.argv.pop(1): host
os.environ["{_FIND_ADDRESS}"] = "0"
ray.scripts.scripts.main()
"""
"""`ray` for a node that joins, which needs that variable at 1. Its first argument is the node's address."""


def _set_session_niceness(pid: int, niceness: int) -> None:
    """Set the share of the CPUs for all processes in a process's session, if the kernel schedules by session."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(str(niceness))


class RayCluster:
    """Starts and kills Ray nodes. Host 0 is the head, and has no CPUs for groups.

    Each node mounts a directory of its own on `disk`, where Ray and everything else keep their temporary files.

    Args:
        namespaces: The network namespace of each host.
        hosts: Their addresses.
        directory: Receives the nodes' disks and output.
        env: Additional environment variables for all processes.
    """

    def __init__(self, namespaces: list[str], hosts: list[str], directory: Path, env: dict[str, str]) -> None:
        self.namespaces, self.hosts, self.directory = namespaces, hosts, directory
        self.address, self.disk = f"{hosts[0]}:{PORT}", Path(tempfile.mkdtemp())  # short, for Unix sockets
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        self._disks: dict[int, Path] = {}
        self._processes: list[subprocess.Popen[bytes]] = []
        (home := directory / "home").mkdir()
        # Without this file, the dashboard asks the clouds' metadata servers, even if usage statistics are off.
        (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")
        self.env = {
            name: value for name, value in os.environ.items() if not name.lower().endswith(("_proxy", "ifname"))
        }
        self.env |= NO_PROBES | {"HOME": str(home), "TMPDIR": str(self.disk), "RAY_AUTH_MODE": "disabled"} | env
        self.env["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    def start_head(self, *flags: str, **env: str) -> None:
        """Start the head node, and wait until it is ready."""
        self._start(0, "--head", f"--port={PORT}", "--num-cpus=0", "--disable-usage-stats", *flags, **env)

    def add_node(self, host: int, *flags: str) -> None:
        """Start a node with one CPU on an empty disk, and wait until it has joined."""
        self._start(host, f"--address={self.address}", "--num-cpus=1", *flags)

    def kill_node(self, host: int) -> None:
        """Kill all processes of a node at once."""
        (node := self.nodes.pop(host)).kill()
        node.wait()

    def processes(self, host: int) -> list[psutil.Process]:
        """Return the processes of a node."""
        return psutil.Process(self.nodes[host].pid).children(recursive=True)

    def commands(self, host: int) -> list[str]:
        """Return the command lines of a node's processes."""
        found = []
        for process in self.processes(host):
            with contextlib.suppress(psutil.NoSuchProcess):
                found.append(" ".join(process.cmdline()))
        return found

    def disk_of(self, host: int) -> Path:
        """Return a node's disk, as seen from outside."""
        return self._disks[host]

    def run(self, output: Path, command: list[str], cwd: Path) -> subprocess.Popen[bytes]:
        """Start a command on the head node."""
        return self._spawn(0, output, ["env", "-C", str(cwd), *command], {})

    def close(self) -> None:
        """Kill all nodes and commands."""
        for process in self._processes:
            process.kill()
            process.wait()
        self.disk.rmdir()

    def _start(self, host: int, *flags: str, **env: str) -> None:
        disk = self._disks[host] = self.directory / f"disk-{len(self._processes)}"
        disk.mkdir()
        ray = ["env", f"{_FIND_ADDRESS}=1", sys.executable, "-c", _JOIN, self.hosts[host]] if host else ["ray"]
        start = [*ray, "start", "--block", f"--node-ip-address={self.hosts[host]}", "--object-store-memory=80000000"]
        trace = shlex.split(os.environ.get("RAY_NODE_WRAPPER", "").format(disk=disk))
        init = ["unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-c", '"$@"; exit', "sh"]  # reaps orphans
        output, deadline = disk.with_suffix(".out"), time.monotonic() + TIMEOUT_S
        node = self.nodes[host] = self._spawn(
            host, output, [*init, *trace, *start, *flags], env | {"PYTHONUNBUFFERED": "1"}
        )
        _set_session_niceness(node.pid, -10)  # Ray's own limits for a start assume an idle machine
        while "Ray runtime started" not in output.read_text():
            assert node.poll() is None and time.monotonic() < deadline, output.read_text()
            time.sleep(0.1)
        _set_session_niceness(node.pid, 0)

    def _spawn(self, host: int, output: Path, command: list[str], env: dict[str, str]) -> subprocess.Popen[bytes]:
        parent, mount = os.getpid(), ["sh", "-c", f'mount --bind "$0" {self.disk} && exec "$@"', str(self._disks[host])]
        with output.open("wb") as file:
            process = subprocess.Popen(
                ["ip", "netns", "exec", self.namespaces[host], *mount, *command],  # with its own mounts
                cwd=self.directory,
                env=self.env | env,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
                preexec_fn=lambda: die_with_parent(parent),
            )
        self._processes.append(process)
        return process
