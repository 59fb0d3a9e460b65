"""A pytest plugin with the `titan` fixture: servers that have imported torchtitan, shared by all tests."""

from collections.abc import Callable

import pytest
from simgpu.device import DEVICE
from titan_jobs import TitanServer, is_installed


@pytest.fixture(scope="session")
def titan() -> Callable[[str], TitanServer]:
    """Return a function that returns the server for a version of torchtitan, or skips the test."""

    def server(version: str) -> TitanServer:
        if not is_installed(version):
            pytest.skip(f"torchtitan {version} is not installed: run scripts/check --release")
        if DEVICE == "cuda" and version != "0.3":
            pytest.skip("only torchtitan 0.3 is tested on the simulated GPU")
        return TitanServer(version)

    return server
