"""The setup that all ranks share, whether they run a user's program or the built-in trainer."""

import dataclasses
import os
import uuid

import torch.distributed as dist

from outlast.config import FaultToleranceSettings, host_and_port, lighthouse_address
from outlast.config.settings import Settings
from outlast.config.timeouts import Timeouts
from outlast.core.network.addresses import RANK_INTERFACE
from outlast.errors import ConfigError
from outlast.utils.host.gpus import pin_nccl_algorithm
from outlast.utils.host.sockets import (
    address_of,
    is_local_host,
    is_loopback,
    listen,
    raise_open_file_limit,
    select_interface,
)
from outlast.utils.processes.rank_env import RankEnv


def new_incarnation_id() -> str:
    """Return a unique id for one incarnation (start or restart) of a process."""
    return uuid.uuid4().hex[:8]


def start_heartbeat(settings: FaultToleranceSettings, rank_env: RankEnv) -> None:
    """Start the process that sends this group's heartbeats, independently of the training process."""
    from outlast.core.replication.lighthouse.heartbeat import Heartbeat  # gRPC is slow to import

    Heartbeat.current = Heartbeat(
        lighthouse_address(settings), Timeouts.from_config(settings), is_sender=rank_env.rank == 0
    )


def uses_nccl(settings: FaultToleranceSettings) -> bool:
    """Return whether gradients are reduced across groups with NCCL."""
    return settings.enable and settings.process_group == "nccl"


def configure_network[S: Settings](config: S, rank_env: RankEnv, has_own_collectives: bool = False) -> S:
    """Resolve the configured network address, restrict connections to it, and return the updated config.

    The collectives of a group on a single host are restricted to loopback. If a script `has_own_collectives`, NCCL
    chooses their algorithm as it does under torchrun.

    Raises:
        UserError: The address doesn't belong to this host, or other groups couldn't reach it. The limit on open
            files is too low.
    """
    ft = config.fault_tolerance
    raise_open_file_limit(rank_env.size, ft.groups if ft.enable and not ft.bucket else 0)
    if ft.interface:
        address = address_of(ft.interface)
        if ft.host not in (FaultToleranceSettings.host, address):
            raise ConfigError(
                f"fault_tolerance.host = {ft.host!r}, but fault_tolerance.interface = {ft.interface!r} has {address}: "
                "expected one of the two settings"
            )
        ft = dataclasses.replace(ft, host=address)
    if ft.enable:
        listen(ft.host).close()
        lighthouse = lighthouse_address(ft)
        if ft.public_address and is_loopback(ft.host) and not ft.bucket:
            raise ConfigError(
                f"fault_tolerance.public_address is set, but this group listens only on {ft.host}: launch it with "
                "--with-others or --lighthouse, or set fault_tolerance.host or fault_tolerance.interface"
            )
        if ft.bucket and is_loopback(ft.host):  # NCCL would otherwise listen on a network interface
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
        elif is_loopback(ft.host) and is_local_host(host_and_port(lighthouse)[0]) is False:
            raise ConfigError(
                f"fault_tolerance.host = {ft.host!r} is loopback, but the lighthouse at {lighthouse} is on another "
                "host, so other groups couldn't reach this one; set fault_tolerance.host or fault_tolerance.interface"
            )
    _select_interfaces(ft, rank_env)
    if config.training.accumulation == "float" and config.training.deterministic and not has_own_collectives:
        pin_nccl_algorithm()
    return dataclasses.replace(config, fault_tolerance=ft)


def _select_interfaces(ft: FaultToleranceSettings, rank_env: RankEnv) -> None:
    """Choose the interfaces of this rank's listener, of Gloo and of NCCL. Of several, each rank takes one."""
    has_list = "," in ft.interface
    names = (ft.interface if has_list else os.environ.get("GLOO_SOCKET_IFNAME", "")).split(",")
    interface = names[rank_env.local_rank % len(names)]
    if rank_env.local_size:
        is_on_one_host = rank_env.local_size == rank_env.size
    else:
        is_on_one_host = rank_env.size == 1 or is_loopback(os.environ.get("MASTER_ADDR", ft.host))
    is_open_to_hosts = ft.enable and not is_loopback(ft.host)

    if is_open_to_hosts and interface not in ("", "lo") and not ft.public_address:
        os.environ.setdefault(RANK_INTERFACE, interface)
    if is_open_to_hosts and is_on_one_host:  # Gloo and NCCL admit anybody
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        if not uses_nccl(ft):
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
    elif has_list:
        os.environ["GLOO_SOCKET_IFNAME"] = interface
    if has_list:
        os.environ.setdefault("NCCL_SOCKET_IFNAME", ft.interface)
    if ft.enable or is_on_one_host:
        select_interface(ft.host)


def is_collective_error(error: RuntimeError) -> bool:
    """Return whether an error came from a collective. torch has no exception class for Gloo's errors."""
    return isinstance(error, dist.DistError) or "gloo/transport" in str(error) or "Gloo" in str(error)
