"""A pytest plugin with the `titan` fixture: servers that have imported torchtitan, shared by a worker's tests."""

from collections.abc import Callable, Iterator

import pytest
from simgpu.device import DEVICE
from titan_jobs import TitanServer, is_installed


@pytest.fixture(scope="session")
def titan(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], TitanServer]]:
    """Yield a function that returns the server for torchtitan "0.3" or "0.4", or skips the test."""
    servers: dict[str, TitanServer] = {}

    def server(version: str) -> TitanServer:
        if not is_installed(version):
            pytest.skip(f"torchtitan {version} is not installed: run scripts/check --release")
        if DEVICE == "cuda" and version != "0.3":
            pytest.skip("the environment of torchtitan 0.4 has the CUDA build of torch, which can't simulate a GPU")
        if version not in servers:
            servers[version] = TitanServer(version, tmp_path_factory.mktemp("hf"))
        return servers[version]

    yield server
    for each in servers.values():
        each.close()
