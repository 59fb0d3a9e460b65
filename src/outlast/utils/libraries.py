"""Checks of the libraries that only some features need. They run when such a feature is first used."""

import importlib.metadata
import importlib.util
import sys
from dataclasses import dataclass

from outlast.errors import ConfigError
from outlast.utils.tested_versions import release_numbers


@dataclass(frozen=True)
class OptionalLibrary:
    """A library's extra and its bounds in `pyproject.toml`.

    pip applies the bounds only with that extra, and a user who lacks the extra may have any release of the library.
    """

    extra: str
    oldest: str
    first_unsupported: str = ""


OPTIONAL_LIBRARIES = {
    "datasets": OptionalLibrary("trainer", "4.0"),
    "grain": OptionalLibrary("trainer", "0.2.13"),
    "huggingface_hub": OptionalLibrary("trainer", "0.25"),
    "matplotlib": OptionalLibrary("plot", "3.9.2"),
    "pandas": OptionalLibrary("trainer", "2.2.3"),
    "pyarrow": OptionalLibrary("trainer", "18.0"),
    "tensorboard": OptionalLibrary("trainer", "2.18"),
    "tokenizers": OptionalLibrary("trainer", "0.20.2", first_unsupported="1"),
}

NEWEST_PYTHON = {"grain": (3, 14), "ray": (3, 14)}
"""The libraries that lack wheels for a supported Python, and that their extras therefore omit on a newer one."""


def extra_remedy(name: str, extra: str) -> str:
    """Return the advice on how to install a library that an extra provides."""
    # outlast isn't on PyPI, so pip finds its extras only by a path.
    remedy = f"in outlast's clone, run pip install '.[{extra}]'"
    if name in NEWEST_PYTHON and sys.version_info[:2] > NEWEST_PYTHON[name]:
        major, minor = NEWEST_PYTHON[name]
        return f"use Python {major}.{minor}, the newest that {name} supports, and {remedy}"
    return remedy


def require_library(name: str, feature: str, oldest: str = "") -> None:
    """Check that a supported release of a library is installed, without importing it.

    Args:
        name: The name of both the module and its package.
        feature: What needs the library, as the subject of the message.
        oldest: The first release that has the feature, for a library that isn't in `OPTIONAL_LIBRARIES`.

    Raises:
        ConfigError: The library is missing, too old or too new.
    """
    library = OPTIONAL_LIBRARIES.get(name, OptionalLibrary(extra="", oldest=oldest))
    requirement = f"{name}>={library.oldest}" if library.oldest else name
    if library.first_unsupported:
        requirement += f",<{library.first_unsupported}"

    if library.extra:
        remedy = extra_remedy(name, library.extra)
    elif library.oldest:
        remedy = f"pip install '{requirement}'"
    else:
        remedy = f"pip install {name}"

    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:  # a plain directory of that name has no origin
        raise ConfigError(f"{feature} needs {name}, which isn't installed: {remedy}")
    try:
        version = importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:  # a package of another name has the module, such as tb-nightly
        return
    found = release_numbers(version)
    is_too_new = library.first_unsupported and found >= release_numbers(library.first_unsupported)
    if found < release_numbers(library.oldest) or is_too_new:
        raise ConfigError(f"{feature} needs {requirement}, but {version} is installed: {remedy}")
