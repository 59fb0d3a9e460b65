"""The directories in which libraries keep what they can download or compile again."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

_VARIABLES = ("XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "TORCH_HOME", "OUTLAST_CACHE")
_REPORTS: dict[str, Callable[[Any], list[Any]]] = {
    "huggingface_hub.constants": lambda hub: [
        *(hub.HF_HUB_CACHE, hub.HF_ASSETS_CACHE, hub.HF_TOKEN_PATH, getattr(hub, "HF_XET_CACHE", None)),
        *(each for each in vars(hub).values() if isinstance(each, str) and each.startswith(f"{hub.HF_HOME}/")),
    ],
    "datasets.config": lambda config: [config.HF_DATASETS_CACHE, config.HF_MODULES_CACHE],
    "transformers.utils.hub": lambda hub: [hub.HF_MODULES_CACHE],
    "torch.hub": lambda hub: [hub.get_dir()],
    "torch._inductor": lambda _: [os.environ.get("TORCHINDUCTOR_CACHE_DIR")],  # its `cache_dir` sets that
    "triton.knobs": lambda knobs: [knobs.cache.dir],
    "wandb.env": lambda env: [env.get_cache_dir(), env.get_data_dir(), os.environ.get("NETRC")],
    "outlast": lambda _: [os.environ.get("OUTLAST_CACHE"), os.environ.get("XDG_CACHE_HOME")],
}
"""A module -> what returns its caches, and the files with its credentials. `HF_HOME` itself may be a whole volume."""
CACHING_PACKAGES = {module.partition(".")[0] for module in _REPORTS}


def home_cache() -> str:
    """Return the directory that holds most of those caches. Some scripts keep their results there too."""
    return os.path.expanduser("~/.cache")  # noqa: PTH111 (never raises)


def reported_caches() -> list[str]:
    """Return the caches of the libraries that this process has imported. A path may be relative."""
    paths = list[str]()
    for name, report in _REPORTS.items():
        if module := sys.modules.get(name):
            with suppress(Exception):  # it is still being imported, or has another version
                paths += [os.path.expanduser(path) for path in report(module) if path]  # noqa: PTH111 (never raises)
    return paths


def download_caches() -> dict[str, str]:
    """Return the environment variables that another process needs in order to find the downloads, with their values."""
    return {name: value for name in _VARIABLES if (value := os.environ.get(name))}
