"""The location of this host's cache of downloaded and derived files."""

import os
from pathlib import Path

from outlast.errors import DataError


def cache_dir() -> Path:
    """Return the local directory for cached data that can be rebuilt or downloaded again."""
    if directory := os.environ.get("OUTLAST_CACHE"):
        return Path(directory).expanduser()
    if directory := os.environ.get("XDG_CACHE_HOME"):
        return Path(directory) / "outlast"
    try:
        return Path.home() / ".cache" / "outlast"
    except RuntimeError:
        raise DataError("no home directory to cache the default corpus in: set OUTLAST_CACHE or data.path") from None
