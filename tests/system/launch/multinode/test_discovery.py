"""`outlast launch --with-others`: hosts that share a run directory find each other and survive each other's loss."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from runs import eventually
from threaded_lighthouse import ThreadedLighthouse

from outlast.config.fault_tolerance import REPLICA_IDS_PER_LAUNCHER
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.shared_files import DirectoryFiles


def test_concurrent_launchers_elect_exactly_one_lighthouse(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    request.addfinalizer((cleanup := ExitStack()).close)
    token = DirectoryFiles(tmp_path).open()
    endpoints = [cleanup.enter_context(ThreadedLighthouse(token)).endpoint for _ in range(8)]

    def start(index: int) -> Discovery:
        discovery = Discovery(DirectoryFiles(tmp_path), "127.0.0.1", lambda _: endpoints[index])
        discovery.watch(lambda _: None)
        return discovery

    def has_converged(launches: list[Discovery]) -> bool:
        """Return whether exactly one launcher runs the lighthouse and all follow it."""
        records = {launch.lighthouse for launch in launches}
        return None not in records and len(records) == 1 and sum(bool(launch.serving) for launch in launches) == 1

    with ThreadPoolExecutor(8) as pool:
        launches = [*pool.map(start, range(8))]
    assert sorted(launch.first for launch in launches) == [REPLICA_IDS_PER_LAUNCHER * slot for slot in range(8)]
    assert len({launch.token for launch in launches}) == 1
    eventually(lambda: has_converged(launches), "a lighthouse is elected")
    for launch in [launch for launch in launches if launch.serving]:
        launch.close()  # a graceful shutdown, so the others needn't wait for a timeout
        launches.remove(launch)
    eventually(lambda: has_converged(launches), "another lighthouse is elected")
    for launch in launches:
        launch.close()
