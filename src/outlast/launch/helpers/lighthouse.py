"""Address selection and process management for the launcher's lighthouse. Imports neither torch nor torchft."""

import contextlib
import ipaddress
import os
import random
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from outlast.config import FaultToleranceSettings, host_and_port, host_port
from outlast.config.timeouts import Timeouts
from outlast.core.replication.lighthouse.gateway_client import GatewayAddress
from outlast.errors import ConfigError, UnavailableError
from outlast.utils.host.sockets import accepts_connections, listen
from outlast.utils.processes.helper_process import start_helper
from outlast.utils.processes.process_handle import ProcessHandle

READY_TIMEOUT_S = 15.0
"""Maximum wait for a new lighthouse to accept connections."""
RESPONSE_TIMEOUT_S = 2.0
"""Maximum wait for an existing lighthouse to respond."""
EPHEMERAL_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")


@dataclass(frozen=True)
class LighthouseAddress:
    """The location of a lighthouse.

    Attributes:
        url: `http://host:port`, as passed to the groups.
        host: The host to bind or connect to.
        port: The TCP port.
        is_managed: Whether the launcher runs this lighthouse. False if it is remote or was already running.
        gateway: Where other hosts reach it, if the launcher runs it for them too.
    """

    url: str
    host: str
    port: int
    is_managed: bool
    gateway: GatewayAddress | None = None

    def __str__(self) -> str:
        return host_port(*self.gateway.endpoint.advertised) if self.gateway else self.url


def choose_address(configured: str, external: str = "") -> LighthouseAddress:
    """Return the address of the configured lighthouse, or a free loopback port if there is none.

    Args:
        configured: The value of `fault_tolerance.lighthouse`.
        external: URL of a standalone lighthouse shared by several launchers. It takes precedence.

    Raises:
        UserError: The address is malformed, or it is local and neither free nor served by a lighthouse.
    """
    if external:
        return LighthouseAddress(external, *host_and_port(external), is_managed=False)
    if not configured:
        port = free_port()
        return LighthouseAddress(f"http://127.0.0.1:{port}", "127.0.0.1", port, True)
    host, port = host_and_port(configured)
    if host == "localhost":
        host = "127.0.0.1"
    try:
        is_managed = ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_managed = False
    secure = configured.startswith("https://")
    if is_managed and (secure or not _is_free(host, port)):
        from outlast.core.replication.lighthouse.client import (  # imports gRPC, which is slow
            LighthouseClient,
            LighthouseError,
        )

        try:
            LighthouseClient(configured, "launch").check(RESPONSE_TIMEOUT_S)  # a placeholder for the groups' token
        except LighthouseError as e:
            reason = (
                "no lighthouse responds there; start one, or use http:// so that the launcher runs its own"
                if secure
                else f"port {port} is in use, but no lighthouse responds there ({e}); stop the process that uses it, "
                "or remove the setting to get a free port"
            )
            raise UnavailableError(f"fault_tolerance.lighthouse = {configured}: {reason}") from None
        is_managed = False
    return LighthouseAddress(configured, host, port, is_managed)


def ephemeral_ports() -> range:
    """Return the ports that the kernel gives to outgoing connections, and to listeners that name none."""
    try:
        first, last = map(int, EPHEMERAL_PORTS.read_text().split())
    except (OSError, ValueError):  # some sandboxes hide the file
        first = 32768
        last = 60999
    return range(first, last + 1)


def free_port(host: str = "127.0.0.1", allowed: Sequence[int] = ()) -> int:
    """Return a free unprivileged port on `host`, among `allowed` if given, and not an ephemeral one if possible.

    While the lighthouse is down, its groups keep trying to connect. If the kernel gave one attempt the lighthouse's
    port as its source port, that socket would connect to itself and keep the lighthouse from binding.

    Raises:
        UserError: no port can be bound on `host`.
    """
    used = ephemeral_ports()
    outside = range(20000, used.start), range(used.stop, 1 << 16), range(1024, used.start)
    for ports in filter(None, [[port for port in allowed if port not in used]] if allowed else outside):
        with contextlib.suppress(ConfigError), listen(host, _sample(ports)) as sock:
            return sock.getsockname()[1]
    # Linux gives bind() and connect() ports of opposite parity while it can.
    with listen(host, _sample(allowed)) as sock:
        return sock.getsockname()[1]


def _sample(ports: Sequence[int]) -> list[int]:
    """Return some ports at random, so that launches which start together choose different ones."""
    return random.SystemRandom().sample(ports, min(len(ports), 100))


def _is_free(host: str, port: int) -> bool:
    with contextlib.suppress(ConfigError), listen(host, [port]):
        return True
    return False


class LighthouseProcess:
    """A lighthouse subprocess, which can be started again after it has exited.

    Args:
        address: The address to bind.
        settings: Provides the timeouts and the minimum number of replicas.
        state_dir: Directory for the state that survives restarts.
        log: File for the process's output.
        token: The job's token. A lighthouse with a gateway admits no other.
    """

    def __init__(
        self, address: LighthouseAddress, settings: FaultToleranceSettings, state_dir: Path, log: Path, token: str
    ) -> None:
        self.address = address
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None
        self.handle: ProcessHandle | None = None
        self.started_at = 0.0
        self._standby: subprocess.Popen[bytes] | None = None
        timeouts = Timeouts.from_config(settings)
        self._token = token
        gateway = address.gateway
        self._args = [str(gateway.endpoint), gateway.run_id, "--private"] if gateway else ["", ""]
        self._args += [
            f"--bind={host_port(address.host, address.port)}",
            f"--min-replicas={settings.min_replica_size}",
            f"--join-timeout-ms={round(1000 * timeouts.busy_member)}",
            f"--heartbeat-timeout-ms={round(1000 * timeouts.heartbeat)}",
            f"--state={state_dir / 'lighthouse.db'}",
            "--http=none",
        ]

    @property
    def pid(self) -> int | None:
        """The id of the running lighthouse process, or None."""
        return self.process.pid if self.process else None

    @property
    def exit_fd(self) -> int:
        """A file descriptor that becomes readable when the lighthouse process exits, or -1 if there is none."""
        return self.handle.fileno() if self.handle else -1

    def start(self) -> int:
        """Start the lighthouse without waiting until it listens, and return its process id."""
        assert self.process is None
        standby, self._standby = self._standby, None
        has_died = standby is not None and standby.poll() is not None
        if standby and has_died:
            standby.communicate()  # which closes its pipe
        self.process = standby if standby and not has_died else self._spawn_standby()
        assert self.process.stdin
        with contextlib.suppress(BrokenPipeError):  # the exit is detected through `exit_fd`
            self.process.stdin.write(b"\n")
            self.process.stdin.close()
        self.handle = ProcessHandle(self.process.pid)
        self.started_at = time.monotonic()
        if standby:
            self._standby = self._spawn_standby()
        return self.process.pid

    def replace_dead_standby(self) -> bool:
        """Start another spare process if the one that is kept for restarts has exited, and return whether it has."""
        if not self._standby or self._standby.poll() is None:
            return False
        self._standby.communicate()
        self._standby = self._spawn_standby()
        return True

    def _spawn_standby(self) -> subprocess.Popen[bytes]:
        """Spawn a spare lighthouse process for a fast restart. It does its imports, then waits for a byte on stdin."""
        args = "outlast.launch.helpers.lighthouse_main", os.getpid(), *self._args
        env = os.environ | {"OUTLAST_TOKEN": self._token}
        with self.log.open("ab") as log:
            return start_helper(*args, stdin=subprocess.PIPE, stdout=log, stderr=log, env=env)

    def wait_ready(self) -> None:
        """Wait until the lighthouse accepts connections.

        Raises:
            UserError: The lighthouse exited, or wasn't listening after `READY_TIMEOUT_S`.
        """
        assert self.process is not None
        deadline = time.monotonic() + READY_TIMEOUT_S
        gateway = self.address.gateway
        address = gateway.endpoint.private if gateway else (self.address.host, self.address.port)
        while self.process.poll() is None:
            if accepts_connections(address, 1.0):
                self._standby = self._spawn_standby()
                return
            if time.monotonic() > deadline:
                raise UnavailableError(
                    f"the lighthouse is not listening on {self.address} after {READY_TIMEOUT_S:g} s; see {self.log}"
                )
            time.sleep(0.01)
        lines = self.log.read_text(errors="replace").strip().splitlines() if self.log.exists() else []
        cause = lines[-1] if lines else "no output"
        code = self.process.returncode
        raise UnavailableError(f"the lighthouse exited at startup (code {code}): {cause}; see {self.log}")

    def reap(self) -> int:
        """Collect the exited lighthouse process and return its exit code (negative: a signal)."""
        assert self.process and self.handle
        code = self.process.wait()
        self.handle.close()
        self.process = self.handle = None
        return code

    def close(self) -> None:
        """Kill the lighthouse process and the spare one that is kept for restarts."""
        if self._standby is not None:
            self._standby.kill()
            self._standby.communicate()
        if self.process is not None:
            self.process.kill()  # the run is over, so there is no state to preserve
            self.reap()
