"""Chooses the address that this host advertises to the others, and says what follows from it."""

from collections.abc import Mapping

from outlast.config import FaultToleranceSettings
from outlast.config.ports import format_ports
from outlast.config.sources.precedence import Origin
from outlast.config.validation import check_timeouts
from outlast.core.network.providers import FIRST_LABEL, ProviderPorts, read_provider_ports
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.helpers.lighthouse import ephemeral_ports
from outlast.launch.replicas.host_ports import free_ports, port_needs
from outlast.utils.host.sockets import address_of, address_towards, is_global
from outlast.utils.messages.formatting import pluralize
from outlast.utils.messages.log import logger

MIN_TOKEN_CHARS = 16


def chosen_host(options: LaunchOptions) -> str:
    """Return the address on which this host must listen, or "" if that depends on where the others are."""
    ft = options.config.fault_tolerance
    if ft.interface:
        return address_of(ft.interface)
    if options.has_host or ft.host != FaultToleranceSettings.host:
        return ft.host
    return address_towards("") if ft.public_address else ""


def has_chosen_host(options: LaunchOptions) -> bool:
    """Return whether the user has named the address on which this host listens, or its interface.

    A run stores its address even if that was detected. So a stored address isn't a choice if detection yields it too.
    """
    ft = options.config.fault_tolerance
    if ft.interface or options.has_host:
        return True
    if options.origins.get("fault_tolerance.host") is Origin.STORED and ft.host == address_towards(""):
        return False
    return ft.host != FaultToleranceSettings.host


def with_public_address(options: LaunchOptions, env: Mapping[str, str]) -> LaunchOptions:
    """Return the options with the address and ports that a provider maps to this host, unless the user has chosen."""
    source = "fault_tolerance.public_address"
    mapped = read_provider_ports(env)
    if mapped and not (has_chosen_host(options) or options.config.fault_tolerance.public_address):
        options = _with_provider_ports(options, mapped)
        source = f"{mapped.provider}'s variables"
    ft = options.config.fault_tolerance
    if ft.public_address:
        ports = f"the ports {ft.port_range}" if ft.port_range else "any port"
        logger.info(f"outlast launch: this host listens on {ports}, and advertises {ft.public_address}, from {source}")
    return options


def with_default_detection(options: LaunchOptions, host: str) -> LaunchOptions:
    """Return the options with the timeouts of "wan" if the other hosts may be anywhere, unless the user has chosen.

    That is so if this host has a mapped address. It is also so if `host` is a public address that the user hasn't
    named, unless the user's own lighthouse has a heartbeat timeout that was chosen for "lan".
    """
    ft = options.config.fault_tolerance
    is_public = ft.public_address or (options.with_others and not has_chosen_host(options) and is_global(host))
    origin = options.origins.get("fault_tolerance.detection")
    if not is_public or ft.detection != "lan" or (origin and origin.is_explicit):
        return options
    distant = options.with_fault_tolerance(detection="wan")
    try:
        check_timeouts(distant.config.fault_tolerance)
    except ConfigError as e:
        logger.info(f'outlast launch: notice: this host has a public address, but keeps the timeouts of "lan": {e}')
        return options
    return distant


def _with_provider_ports(options: LaunchOptions, mapped: ProviderPorts) -> LaunchOptions:
    """Use a provider's ports if they suffice. Otherwise the host may yet have a private network."""
    allowed = options.config.fault_tolerance.ports
    needed = sum(port_needs(options).values())
    ports = [port for port in free_ports(address_towards(""), mapped.public_ports) if not allowed or port in allowed]
    labeled = [port for port in ports if port in mapped.labeled]
    if len(labeled) >= needed:  # an image may start its own services on the others
        ports = labeled
    if feature := _needs_private_network(options):
        reason = f"{feature} can't use the ports that {mapped.provider} maps"
    elif len(ports) < needed:
        reason = f"it needs {pluralize(needed, 'free TCP port')}, and {mapped.provider} maps {len(ports)}"
        if allowed:
            reason += " of fault_tolerance.port_range; map more of them, or remove that setting"
        else:
            labels = format_ports(range(FIRST_LABEL, FIRST_LABEL + needed))
            reason += f"; request {labels} when you create the instance"
    else:
        public_ports = format_ports(mapped.public_ports[port] for port in ports)
        address = f"{mapped.public_host}:{public_ports}"
        return options.with_fault_tolerance(port_range=format_ports(ports), public_address=address)
    logger.info(f"outlast launch: notice: only a private network can reach this host, because {reason}")
    return options


def network_warnings(options: LaunchOptions, host: str, token: str) -> list[str]:
    """Return what is unsafe, or won't work, at this host's address and with its ports.

    Raises:
        ConfigError: The address is public, and there is no token.
    """
    ft = options.config.fault_tolerance
    public_host = ft.public_host or (host if is_global(host) else "")
    feature = _needs_private_network(options)
    warnings: list[str] = []
    if public_host and feature:
        warnings.append(
            f"{public_host} is a public or mapped address, but {feature} needs a private network, because it opens "
            "further ports without authentication; choose such a network with --fault_tolerance.interface"
        )
    if public_host and len(token) < MIN_TOKEN_CHARS:
        problem = f"has only {pluralize(len(token), 'character')}" if token else "is not set"
        message = (
            f"{public_host} is a public address, and OUTLAST_TOKEN {problem}: expected at least {MIN_TOKEN_CHARS} "
            "random characters, to keep strangers out; create a token with `openssl rand -hex 16`"
        )
        if not token:  # whoever reaches the lighthouse could fetch the training state
            raise ConfigError(message)
        warnings.append(message)
    used = ephemeral_ports()
    if feature and ft.ports and not set(used) <= set(ft.ports):
        warnings.append(
            f"{feature} also listens on the ports {used[0]}-{used[-1]}, outside fault_tolerance.port_range; open them "
            "between the hosts, or narrow them with sysctl's net.ipv4.ip_local_port_range"
        )
    return warnings


def _needs_private_network(options: LaunchOptions) -> str:
    """Return the option with which `torch.distributed` connects hosts, or ""."""
    if options.nodes > 1:
        return "--nodes-per-group"
    return 'fault_tolerance.process_group = "nccl"' if options.config.fault_tolerance.process_group == "nccl" else ""
