"""Validation of storage locations: fsspec URLs such as `s3://bucket/mine`, or directories. Imports no torch."""

import importlib.util
import re
from pathlib import Path

from outlast.errors import ConfigError
from outlast.utils.messages.credentials import describe_stray_characters

_PUBLIC_NAME = re.compile(r"^(?:(?:abfss?|az)://[a-z0-9$-]{3,63}|(?:sftp|ssh|hdfs)://[\w.-]+)@")
"""What may precede an `@` without being a secret: an Azure container, or a login name without a password."""


def is_folder(address: str) -> bool:
    """Return whether a location is a local path rather than a URL."""
    return "://" not in address


def is_hub_bucket(address: str) -> bool:
    """Return whether a location is in a bucket on the Hugging Face Hub, which has a small quota of requests."""
    return address.startswith("hf://buckets/")


def absolute_location(address: str) -> str:
    """Return a local path as an absolute one, and a URL or an empty string unchanged."""
    return str(Path(address).expanduser().absolute()) if address and is_folder(address) else address


def training_location(first: str | Path, number: int) -> str:
    """Return the run directory or store of a program's training, given that of its first. No store stays ""."""
    return f"{str(first).rstrip('/')}/trainings/{number}" if first and number > 1 else str(first)


def first_location(location: str | Path) -> str:
    """Return the run directory or store of a program's first training, given that of a later one."""
    return re.sub(r"/trainings/\d+$", "", str(location))


def is_same_location(first: str, second: str) -> bool:
    """Return whether two addresses are spellings of one location."""
    return absolute_location(first).rstrip("/") == absolute_location(second).rstrip("/")


def check_store(name: str, address: str) -> None:
    """Reject a URL that has no installed driver, or that contains credentials, since settings are stored with the run.

    Args:
        name: The name of the setting, for messages.
        address: The value of the setting.

    Raises:
        ConfigError: The URL can't be used.
    """
    if stray := describe_stray_characters(address):
        raise ConfigError(f"{name} {stray}, which would make it another location: remove that character")
    if found := re.match(r"([a-z][a-z0-9]+):/(?!/)", address):  # would be taken for a local directory
        corrected = f"{found[1]}://{address[found.end() :]}"
        raise ConfigError(f'{name} = "{address}": expected a URL with two slashes, like {corrected}, or a directory')
    if is_folder(address):
        return
    if re.search(r"://[^/]*@|[?#]", _PUBLIC_NAME.sub("://", address)):
        raise ConfigError(
            f"{name} contains a user name, password or signature, which would be stored with the run: expected a "
            "plain URL, like s3://bucket/mine; pass credentials through the environment"
        )
    from fsspec.registry import known_implementations, registry

    from outlast.utils.libraries import require_library

    require_library("fsspec", f'{name} = "{address}"', oldest="2024.12")  # the first with conditional writes
    protocol = address.partition("://")[0]
    if protocol in registry:
        return
    if protocol not in known_implementations or "::" in address:
        raise ConfigError(f'{name} = "{address}": expected a directory or a URL like s3://, gs:// or az://')
    known = known_implementations[protocol]
    if importlib.util.find_spec(known["class"].partition(".")[0]) is None:
        remedy = "pip install s3fs s3transfer" if protocol in ("s3", "s3a") else known.get("err", "install its driver")
        raise ConfigError(f'{name} = "{address}" needs a driver that isn\'t installed: {remedy}')
