"""Keeps this launcher's groups connected to the current lighthouse when it moves between hosts."""

import os
import shutil
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from outlast.config import host_and_port
from outlast.config.timeouts import Timeouts
from outlast.errors import StoppedError
from outlast.launch.command_line.bucket import share_settings
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.helpers.lighthouse import LighthouseAddress
from outlast.launch.helpers.lighthouse_monitor import LighthouseMonitor
from outlast.launch.multinode.address_change import AddressMonitor
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.election import LighthouseRecord
from outlast.launch.multinode.host_address import (
    chosen_host,
    network_warnings,
    with_default_detection,
    with_public_address,
)
from outlast.launch.multinode.lighthouse_path import LighthousePathMonitor
from outlast.launch.multinode.reachability import check_reachable
from outlast.launch.multinode.registration import Registration, register
from outlast.launch.multinode.relay import Relay
from outlast.launch.multinode.shared_files import DirectoryFiles, StoreFiles
from outlast.launch.replicas.host_ports import HostPorts
from outlast.launch.run_directory import RunDirectory
from outlast.utils.background import run_cancellable
from outlast.utils.host.sockets import LOOPBACK, address_towards
from outlast.utils.messages.log import logger

REMINDER_S = 60.0
"""When a starting launcher first says that it still has no lighthouse. That interval then doubles."""


def discover_peers(
    options: LaunchOptions, run_dir: RunDirectory
) -> tuple[LaunchOptions, Discovery | Registration | None, HostPorts]:
    """Join a multi-host run, if the options ask for one.

    Returns:
        The options with this host's address filled in, the discovery or registration (None on a single host), and the
        ports that are reserved for this host's processes.
    """
    ft = options.config.fault_tolerance
    if not (options.with_others or options.lighthouse):
        return options, None, HostPorts(options, ft.host)
    if options.lighthouse and ft.bucket:  # nothing connects to this host, so its listeners stay on loopback
        peers = register(options.lighthouse, run_dir.path, Timeouts.from_config(ft).lighthouse)
        share_settings(options.config, run_dir.path, options.front_end)
        return options, peers, HostPorts(options, ft.host)

    options = with_public_address(options, os.environ)
    ft = options.config.fault_tolerance
    host = chosen_host(options)
    ports = HostPorts(options, host or address_towards(""))
    if options.lighthouse:
        peers = register(options.lighthouse, run_dir.path, Timeouts.from_config(ft).lighthouse)
        host = host or address_towards(host_and_port(options.lighthouse)[0])
    else:
        store = options.config.checkpoint.store
        files = StoreFiles(store, run_dir.path) if options.uses_store else DirectoryFiles(run_dir.path)
        peers = Discovery(files, host, ports.lighthouse_endpoint, public_host=ft.public_host)
        run_dir.name_files(peers.first, owns_groups=options.nodes == 1)
        host = peers.host
    for warning in network_warnings(options, host, peers.token):
        logger.warning(f"outlast launch: warning: {warning}")
    options = with_default_detection(options, host)
    if not ft.interface:
        options = options.with_fault_tolerance(host=host)
    return options, peers, ports


class LighthouseFailover:
    """Keeps this launcher's groups connected to the lighthouse when it moves between hosts.

    The groups use a fixed local address that relays to the current lighthouse. If this launcher is elected, it runs the
    lighthouse itself.

    Args:
        discovery: This launcher's part in the election.
        port: The port of the local address.
        monitor: Monitors the lighthouse while it runs on this host.
        ports: The ports at which the other hosts must reach this one.
        given: The launch options, before any address was detected.
    """

    def __init__(
        self, discovery: Discovery, port: int, monitor: LighthouseMonitor, ports: HostPorts, given: LaunchOptions
    ) -> None:
        self._discovery = discovery
        self._monitor = monitor
        self._ports = ports
        self._relay = Relay(port)
        self._paths = LighthousePathMonitor(discovery, ports, AddressMonitor(given, discovery, ports))
        self._advertised = discovery.host, discovery.public_host
        self._has_small_segments = False
        self._record: LighthouseRecord | None = None
        self._state_dir = Path(tempfile.mkdtemp(prefix="outlast-"))  # SQLite isn't safe on a network file system

    def start(self, on_change: Callable[[str], None], stopping: Callable[[], bool]) -> None:
        """Wait until a lighthouse is found or this launcher is elected to run it.

        The wait ends at the latest with the run, because a launcher that exits leaves its lighthouse to any other.

        Args:
            on_change: Called with warnings. A move needs no action, so it goes into the lighthouse's own log.
            stopping: Returns whether this launcher was asked to stop.

        Raises:
            StoppedError: The launcher was asked to stop while waiting.
            UnavailableError: The lighthouse's host can't reach this one.
        """
        discovery = self._discovery
        began_at = time.monotonic()
        reminder_s = REMINDER_S
        discovery.watch(on_change, self._monitor.log)
        self._paths.start()
        while not discovery.lighthouse:
            if stopping():
                raise StoppedError("stopped as asked, while another launcher was starting the lighthouse")
            if time.monotonic() > began_at + reminder_s:
                reason = discovery.warning or "the launchers that were elected to start one haven't published it"
                on_change(f"warning: no lighthouse after {reminder_s:g} s, so this host keeps trying: {reason}")
                reminder_s *= 2
            time.sleep(0.01)
        discovery.probe_listener.close()
        if not discovery.serving:
            check = partial(check_reachable, self._ports, discovery.gateway_of(discovery.lighthouse))
            stopped = StoppedError("stopped as asked, while the lighthouse was checking this host's ports")
            run_cancellable(check, lambda: stopped if stopping() else None)
        self.poll()

    def poll(self) -> None:
        """If the lighthouse or this host has moved, redirect the relay, and start or stop the local lighthouse."""
        discovery = self._discovery
        had_small_segments, self._has_small_segments = self._has_small_segments, discovery.health.has_small_segments
        if self._has_small_segments and not had_small_segments:
            self._relay.close_large_segments()
        record = discovery.lighthouse
        advertised = discovery.host, discovery.public_host
        if record is None or (record, advertised) == (self._record, self._advertised):
            return
        self._advertised = advertised
        gateway = discovery.gateway_of(record)
        self._relay.redirect(gateway)
        if record == self._record:
            return
        self._record = record
        if record.number == discovery.serving:
            discovery.probe_listener.close()
            # Even this host's groups come through the gateway, so the plain port on loopback can be any.
            address = LighthouseAddress(f"http://{record}", LOOPBACK, 0, is_managed=True, gateway=gateway.address)
            self._monitor.start(address, self._state_dir)
        else:
            self._monitor.stop()

    def __str__(self) -> str:
        return f"at {self._record}, shared by all hosts" if self._record else "not found yet"

    def close(self) -> None:
        """Stop taking part in the lighthouse election, and delete the local lighthouse's state."""
        self._paths.close()
        shutil.rmtree(self._state_dir, ignore_errors=True)
        self._discovery.close()  # last, because a stop may abandon it
