"""Keeps this launcher's groups connected to the current lighthouse when it moves between hosts."""

import dataclasses
import ipaddress
import shutil
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from outlast.config import FaultToleranceSettings, host_and_port, host_port
from outlast.config.timeouts import Timeouts
from outlast.errors import StoppedError, StorageError
from outlast.launch.bucket import share_settings
from outlast.launch.lighthouse import LighthouseAddress, ephemeral_ports, free_port
from outlast.launch.lighthouse_monitor import LighthouseMonitor
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.election import LighthouseRecord
from outlast.launch.multinode.registration import Registration, register
from outlast.launch.multinode.relay import Relay
from outlast.launch.multinode.shared_files import DirectoryFiles, StoreFiles
from outlast.launch.options import LaunchOptions
from outlast.launch.run_directory import RunDirectory
from outlast.utils.log import logger
from outlast.utils.sockets import address_of, address_towards

FIND_TIMEOUT_S = 60.0
"""Maximum wait for a lighthouse when a launcher starts."""


def discover_peers(
    options: LaunchOptions, run_dir: RunDirectory
) -> tuple[LaunchOptions, Discovery | Registration | None]:
    """Join a multi-host run, if the options ask for one.

    Returns:
        The options with this host's address filled in, and the discovery or registration (None on a single host).
    """
    if not (options.with_others or options.lighthouse):
        return options, None
    ft = options.config.fault_tolerance
    has_host = options.has_host or ft.host != FaultToleranceSettings.host
    host = address_of(ft.interface) if ft.interface else ft.host if has_host else ""
    if options.lighthouse:
        peers = register(options.lighthouse, run_dir.path, Timeouts.from_config(ft).lighthouse)
        if ft.bucket:  # nothing connects to this host, so its listeners stay on loopback
            share_settings(options.config, run_dir.path, options.front_end)
            return options, peers
        host = host or address_towards(host_and_port(options.lighthouse)[0])
    else:
        store = options.config.checkpoint.store
        files = StoreFiles(store, run_dir.path) if options.uses_store else DirectoryFiles(run_dir.path)
        peers = Discovery(files, host, partial(free_port, allowed=ft.ports))
        run_dir.name_files(peers.first, owns_groups=options.nodes == 1)
        host = peers.host
    if not (ft.interface or has_host) and ipaddress.ip_address(host).is_global:
        logger.warning(
            f"outlast launch: warning: {host} is a public address, and the ports for gradients are unauthenticated: "
            "choose a private network with --fault_tolerance.interface, or name this one if a firewall protects it; "
            "a host that trains alone needs no --with-others"
        )
    if ft.ports and not ((used := ephemeral_ports())[0] in ft.ports and used[-1] in ft.ports):
        logger.warning(
            f"outlast launch: warning: Gloo and NCCL listen on the ports {used[0]}-{used[-1]}: expected {ft.port_range}"
            f"; run sysctl -w net.ipv4.ip_local_port_range='{ft.ports[10]} {ft.ports[-1]}'"
        )
    if not ft.interface:
        ft = dataclasses.replace(ft, host=host)
    return dataclasses.replace(options, config=dataclasses.replace(options.config, fault_tolerance=ft)), peers


class LighthouseFailover:
    """Keeps this launcher's groups connected to the lighthouse when it moves between hosts.

    The groups use a fixed local address that relays to the current lighthouse. If this launcher is elected, it runs the
    lighthouse itself.

    Args:
        discovery: This launcher's part in the election.
        port: The port of the local address.
        monitor: Monitors the lighthouse while it runs on this host.
    """

    def __init__(self, discovery: Discovery, port: int, monitor: LighthouseMonitor) -> None:
        self._discovery, self._monitor = discovery, monitor
        self._relay = Relay(port)
        self._record: LighthouseRecord | None = None
        self._state_dir = Path(tempfile.mkdtemp(prefix="outlast-"))  # SQLite isn't safe on a network file system

    def start(self, on_change: Callable[[str], None], stopping: Callable[[], bool]) -> None:
        """Wait until a lighthouse is found or this launcher is elected to run it.

        Args:
            on_change: Called with a message when the lighthouse later changes, and with warnings.
            stopping: Returns whether this launcher was asked to stop.

        Raises:
            StoppedError: The launcher was asked to stop while waiting.
            StorageError: No lighthouse was found in time.
        """
        discovery, deadline = self._discovery, time.monotonic() + FIND_TIMEOUT_S
        discovery.watch(on_change)
        while not discovery.lighthouse:
            if stopping():
                raise StoppedError("stopped as asked, while another launcher was starting the lighthouse")
            if time.monotonic() > deadline:
                reason = discovery.warning or "the launchers that were elected to start one haven't published it"
                raise StorageError(f"no lighthouse after {FIND_TIMEOUT_S:g} s: {reason}")
            time.sleep(0.01)
        self.poll()

    def poll(self) -> None:
        """If the lighthouse has moved, redirect the relay, and start or stop the local lighthouse."""
        record = self._discovery.lighthouse
        if record is None or record == self._record:
            return
        self._record = record
        self._relay.redirect((record.host, record.port))
        if record.number == self._discovery.serving:
            url = f"http://{host_port(record.host, record.port)}"
            address = LighthouseAddress(url, record.host, record.port, is_managed=True)
            self._monitor.start(address, self._state_dir)
        else:
            self._monitor.stop()

    def __str__(self) -> str:
        record = self._record
        return f"at {host_port(record.host, record.port)}, shared by all hosts" if record else "not found yet"

    def close(self) -> None:
        """Stop taking part in the lighthouse election, and delete the local lighthouse's state."""
        shutil.rmtree(self._state_dir, ignore_errors=True)
        self._discovery.close()  # last, because a stop may abandon it
