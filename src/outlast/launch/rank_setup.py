"""The setup that all ranks share, whether they run a user's program or the built-in trainer."""

import dataclasses
import os
import uuid

import torch.distributed as dist

from outlast.config import FaultToleranceSettings, host_and_port, lighthouse_address
from outlast.config.settings import S
from outlast.config.timeouts import Timeouts
from outlast.errors import ConfigError
from outlast.utils.gpus import pin_nccl_algorithm
from outlast.utils.rank_env import RankEnv
from outlast.utils.sockets import (
    address_of,
    is_local_host,
    is_loopback,
    listen,
    raise_open_file_limit,
    select_interface,
)


def new_incarnation_id() -> str:
    """Return a unique id for one incarnation (start or restart) of a process."""
    return uuid.uuid4().hex[:8]


def start_heartbeat(settings: FaultToleranceSettings, rank_env: RankEnv) -> None:
    """Start the process that sends this group's heartbeats, independently of the training process."""
    from outlast.replication.lighthouse.heartbeat import Heartbeat  # gRPC is slow to import

    Heartbeat.current = Heartbeat(
        lighthouse_address(settings), Timeouts.from_config(settings), is_sender=rank_env.rank == 0
    )


def uses_nccl(settings: FaultToleranceSettings) -> bool:
    """Return whether gradients are reduced across groups with NCCL."""
    return settings.enable and settings.process_group == "nccl"


def configure_network(config: S, rank_env: RankEnv) -> S:
    """Resolve the configured network address, restrict connections to it, and return the updated config.

    A plain run on a single host is restricted to loopback. Of several interfaces, each rank takes one for Gloo.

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
        if len(names := ft.interface.split(",")) > 1:
            os.environ["GLOO_SOCKET_IFNAME"] = names[rank_env.local_rank % len(names)]
            os.environ.setdefault("NCCL_SOCKET_IFNAME", ft.interface)
    if ft.enable:
        listen(ft.host).close()
        lighthouse = lighthouse_address(ft)
        if ft.bucket and is_loopback(ft.host):  # NCCL would otherwise listen on a network interface
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
        elif is_loopback(ft.host) and is_local_host(host_and_port(lighthouse)[0]) is False:
            raise ConfigError(
                f"fault_tolerance.host = {ft.host!r} is loopback, but the lighthouse at {lighthouse} is on another "
                "host, so other groups couldn't reach this one; set fault_tolerance.host or fault_tolerance.interface"
            )
    single_host = (
        rank_env.local_size == rank_env.size
        if rank_env.local_size
        else is_loopback(os.environ.get("MASTER_ADDR", ft.host))
    )
    if ft.enable or rank_env.size == 1 or single_host:
        select_interface(ft.host)
    if config.training.accumulation == "float" and config.training.deterministic:
        pin_nccl_algorithm()
    return dataclasses.replace(config, fault_tolerance=ft)


def is_collective_error(error: RuntimeError) -> bool:
    """Return whether an error came from a collective. torch has no exception class for Gloo's errors."""
    return isinstance(error, dist.DistError) or "gloo/transport" in str(error) or "Gloo" in str(error)
