"""The directories in which libraries keep what they can download again."""

import os

_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME", "OUTLAST_CACHE")


def download_caches() -> dict[str, str]:
    """Return each environment variable that names such a directory, with its value."""
    return {name: value for name in _VARIABLES if (value := os.environ.get(name))}
