"""The options `--ray` and `--ray-resources`, and the variables that ranks inherit. Doesn't import Ray."""

import importlib.util
import math
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass

from outlast.errors import ConfigError
from outlast.utils.libraries import extra_remedy

_OF_HOST = re.compile(
    r"(^|_)(RAY|SLURM|VISIBLE|HOSTNAME|IP|IFNAME|HCA|PROXY)(_|$)|^AWS_(?!ENDPOINT_URL|(DEFAULT_)?REGION)", re.IGNORECASE
)
"""Finds a host's job, devices, network or AWS identity in a variable's name. Keys would override a node's role."""
_PATH = re.compile(r"(?:^|:)(/(?!/)[^:]*)")


@dataclass(frozen=True)
class RaySettings:
    """The address of a Ray cluster, and the resources that each group requests there, by Ray's names."""

    address: str
    resources: Mapping[str, float]


def parse_settings(address: str, resources: str, other_flags: Mapping[str, object]) -> RaySettings | None:
    """Validate `--ray` and `--ray-resources`, and return None if neither is given.

    Args:
        address: The value of `--ray`.
        resources: The value of `--ray-resources`.
        other_flags: Whether each option that contradicts `--ray` is given, by name.

    Raises:
        ConfigError: An option is invalid, or Ray isn't installed.
    """
    if not address:
        if resources:
            raise ConfigError("--ray-resources needs --ray ADDRESS: add that, or remove the flag")
        return None
    if not importlib.util.find_spec("ray"):
        raise ConfigError(f"--ray needs the extra `ray`, which isn't installed: {extra_remedy('ray', 'ray')}")
    if not re.fullmatch(r"auto|[^/\s]+:[0-9]+", address):
        raise ConfigError(
            f"--ray {address}: expected the head node's HOST:PORT, or auto, on a node of the cluster; from elsewhere, "
            "use `ray job submit --working-dir . -- outlast launch --ray auto …`"
        )
    if flag := next((flag for flag, is_given in other_flags.items() if is_given), None):
        raise ConfigError(f"{flag} with --ray, which places each group on one node and connects them: remove one")
    return RaySettings(address, dict(map(_parse_resource, resources.split(",") if resources else ())))


def portable_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that don't describe this host, by their name or by naming one of its files."""
    return {
        name: value
        for name, value in environ.items()
        if not _OF_HOST.search(name) and not any(map(os.path.lexists, _PATH.findall(value)))
    }


def _parse_resource(text: str) -> tuple[str, float]:
    name, _, amount = (part.strip() for part in text.partition("="))
    if not (name and re.fullmatch(r"[0-9]+(\.[0-9]+)?(e[0-9]+)?", amount) and math.isfinite(float(amount))):
        raise ConfigError(f"--ray-resources {text!r}: expected NAME=AMOUNT, as in CPU=8,GPU=2")
    return name.upper() if name.upper() in ("CPU", "GPU") else name, float(amount)
