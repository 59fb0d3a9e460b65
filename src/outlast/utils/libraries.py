"""Checks of the libraries that only some features need. They run on first use, so that installing moves no version."""

import importlib.metadata
import importlib.util

from outlast.errors import ConfigError
from outlast.utils.tested_versions import release_numbers

OLDEST_TESTED = {
    "datasets": "4.0",
    "grain": "0.2.13",
    "huggingface_hub": "0.25",
    "matplotlib": "3.6",
    "plotly": "6.0",
    "pyarrow": "15.0",
    "tensorboard": "2.14",
    "tokenizers": "0.20",
    "werkzeug": "2.2.2",
}
"""The dependencies that have no lower bound in `pyproject.toml`. `scripts/oldest` installs these releases."""
FIRST_UNSUPPORTED = {"tokenizers": "1"}


def require_library(name: str, feature: str, oldest: str = "") -> None:
    """Check that a supported release of a library is installed, without importing it.

    Args:
        name: The name of both the module and its package.
        feature: What needs the library, as the subject of the message.
        oldest: The first release that has the feature. Default: the library's entry in `OLDEST_TESTED`, if any.

    Raises:
        ConfigError: The library is missing, too old or too new.
    """
    oldest = oldest or OLDEST_TESTED.get(name, "")
    unsupported = FIRST_UNSUPPORTED.get(name, "")
    requirement = f"{name}>={oldest}" if oldest else name
    if unsupported:
        requirement += f",<{unsupported}"
    remedy = f"pip install '{requirement}'" if oldest else f"pip install {name}"
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:  # a plain directory of that name has no origin
        raise ConfigError(f"{feature} needs {name}, which isn't installed: {remedy}")
    try:
        version = importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:  # a package of another name has the module, such as tb-nightly
        return
    found = release_numbers(version)
    if found < release_numbers(oldest) or (unsupported and found >= release_numbers(unsupported)):
        raise ConfigError(f"{feature} needs {requirement}, but {version} is installed: {remedy}")
