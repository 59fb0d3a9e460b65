"""Starts the background processes of the benchmarks, such as the lighthouses of outlast and torchft."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from outlast.launch.helpers.lighthouse import free_port

OUTLAST_HEARTBEAT_TIMEOUT_MS = 500
"""The timeout of the lighthouse that `outlast launch` starts by default."""
TORCHFT_HEARTBEAT_TIMEOUT_MS = 5000
"""The default of `torchft_lighthouse`."""
TORCHFT_LIGHTHOUSE = Path(sys.executable).parent / "torchft_lighthouse"
LISTEN_TIMEOUT_S = 60.0


@contextmanager
def results_directory(folder: Path | None, name: str) -> Iterator[Path]:
    """Context manager for a new directory below `folder`, or for a temporary one. It makes SIGTERM exit cleanly."""
    signal.signal(signal.SIGTERM, lambda received, _: sys.exit(128 + received))
    if folder:
        folder.mkdir(parents=True, exist_ok=True)
        yield Path(tempfile.mkdtemp(prefix=f"{name}-", dir=folder)).absolute()
    else:
        with tempfile.TemporaryDirectory(prefix=f"outlast-{name}-") as temporary:
            yield Path(temporary)


def start_process(command: Sequence[str], log: Path, env: dict[str, str], stack: ExitStack) -> int:
    """Start a process in its log's directory, and return its id. The process is terminated when `stack` closes."""
    with log.open("wb") as out:
        process = subprocess.Popen(command, stdout=out, stderr=out, cwd=log.parent, env=os.environ | env)

    def terminate() -> None:
        process.terminate()
        try:
            process.wait(30)
        except subprocess.TimeoutExpired:
            process.kill()

    stack.callback(terminate)
    return process.pid


def lighthouse_command(
    system: str, port: int, heartbeat_timeout_ms: int, min_replicas: int = 1, address: str = "127.0.0.1"
) -> list[str]:
    """Return the command that starts the lighthouse of "outlast" or "torchft"."""
    bind = f"--bind={address}:{port}"
    if system == "outlast":
        flags = [f"--heartbeat-timeout-ms={heartbeat_timeout_ms}", "--state=none", "--http=none"]
        return [sys.executable, "-m", "outlast.cli", "lighthouse", bind, f"--min-replicas={min_replicas}", *flags]
    flags = [
        f"--heartbeat_timeout_ms={heartbeat_timeout_ms}",
        f"--min_replicas={min_replicas}",
        "--join_timeout_ms=10000",
    ]
    return [str(TORCHFT_LIGHTHOUSE), bind, *flags]


def start_lighthouse(
    system: str, heartbeat_timeout_ms: int, directory: Path, stack: ExitStack, min_replicas: int = 1
) -> int:
    """Start the lighthouse of "outlast" or "torchft", and return its port once it accepts connections.

    Raises:
        TimeoutError: The lighthouse didn't start.
    """
    port = free_port()
    command = lighthouse_command(system, port, heartbeat_timeout_ms, min_replicas)
    start_process(command, directory / "lighthouse.log", {}, stack)
    deadline = time.monotonic() + LISTEN_TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            socket.create_connection(("127.0.0.1", port)).close()
        except ConnectionRefusedError:
            time.sleep(0.1)
        else:
            return port
    raise TimeoutError(f"{system}'s lighthouse isn't listening after {LISTEN_TIMEOUT_S:g} s")
