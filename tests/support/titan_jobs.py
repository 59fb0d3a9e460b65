"""Runs of torchtitan for tests: its versions, a generated tokenizer and text, and a server that forks the runs.

torchtitan takes seconds to import, and conflicts with the pinned `datasets`, so no test process imports it. Instead
a `TitanServer` imports it once, and forks a process for each job.
"""

import os
import random
import sys
from collections.abc import Sequence
from pathlib import Path

from forked import ForkServer
from paths import PROGRAMS_DIR, ROOT, SUPPORT
from shared_session import shared_directory
from simgpu.device import DEVICE
from simgpu.monitor import SITE

from outlast.examples.titan import assets

VOCAB_SIZE = 320
PRELOAD = (
    *("titan_configs", "torchtitan.train", "outlast.titan.trainer", "outlast.script"),
    *(f"torchtitan.models.{name}.config_registry" for name in ("llama3", "deepseek_v3")),
    *(f"torchtitan_recipes.tests.models.{name}" for name in ("llama3", "deepseek_v3")),
)
"""The fork server skips the modules that its version of torchtitan lacks."""


def is_installed(version: str) -> bool:
    """Return whether a version of torchtitan is installed."""
    return _overlay(version).exists()


def _overlay(version: str) -> Path:
    """Return the directory into which `scripts/_titan` installs a version of torchtitan and its dependencies."""
    return Path(sys.prefix) / f"titan-{version}"


def titan_env(version: str) -> dict[str, str]:
    """Return the environment variables with which a process imports torchtitan "0.3", "0.4" or "0.5"."""
    triton = Path(sys.prefix) / "triton"  # exists only with a CPU build of torch
    paths = [ROOT / "src", PROGRAMS_DIR, SUPPORT, _overlay(version), triton]
    paths += [SITE] * (DEVICE == "cuda")
    env = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    env |= {"TORCHDYNAMO_DISABLE": "1", "HF_HUB_OFFLINE": "1"}
    if DEVICE == "cuda":  # importing torchtitan must not initialize the driver, or the server's forks have no GPU
        env |= {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
    return env


def write_assets(directory: Path, documents: int = 400, seed: int = 0) -> None:
    """Write a text and a tokenizer to the relative paths that torchtitan's debug configs read."""
    rng = random.Random(seed)
    words = ["".join(rng.choices("abcdefgh", k=rng.randint(1, 5))) for _ in range(60)]
    texts = [" ".join(rng.choices(words, k=rng.randint(3, 30))) for _ in range(documents)]
    assets.write_assets(directory / "tests/assets", texts, VOCAB_SIZE)
    card = "---\nconfigs:\n- config_name: en\n  data_files: data.json\n---\n"
    (directory / "tests/assets/c4_test/README.md").write_text(card)


class TitanServer:
    """Runs jobs in forks of a process that has imported one version of torchtitan."""

    def __init__(self, version: str, **more_env: str) -> None:
        self.version, self.cache = version, shared_directory("titan-cache", version, lambda _: None)
        self._server = ForkServer(PRELOAD, titan_env(version) | {"HF_HOME": str(self.cache)} | more_env)

    def run(self, directory: Path, words: Sequence[str | Path | int], **env: str) -> tuple[int, str]:
        """Run `python WORDS…` in a directory, which gets the assets if it has none. Return the exit code and output."""
        if not (directory / "tests/assets").exists():
            write_assets(directory)
        return self._server.run(directory, words, **env)
