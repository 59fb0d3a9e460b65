"""The election of the lighthouse's host, with real lighthouses and files, but without launchers or groups."""

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from runs import eventually
from threaded_lighthouse import ThreadedLighthouse

from outlast.errors import ConfigError
from outlast.launch.multinode import discovery, election
from outlast.launch.multinode.discovery import Discovery
from outlast.launch.multinode.shared_files import DirectoryFiles

Host = tuple[Discovery, ThreadedLighthouse]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Callable[[], Host]]:
    """Yield a function that adds a host. The test polls for it, so a host that isn't polled is frozen."""
    with contextlib.ExitStack() as cleanup:

        def add() -> Host:
            server = cleanup.enter_context(ThreadedLighthouse(DirectoryFiles(tmp_path).open()))
            found = Discovery(DirectoryFiles(tmp_path), "127.0.0.1", lambda _: server.endpoint)
            return cleanup.enter_context(contextlib.closing(found)), server

        yield add


def published_port(directory: Path) -> int | None:
    file = directory / "machines/lighthouse"
    return json.loads(file.read_text())["port"] if file.exists() else None


def poll_until(what: Callable[[], object], polled: Discovery) -> list[str]:
    """Poll for a host until `what` is true, and return its messages."""
    messages: list[str] = []
    eventually(lambda: messages.append(polled.poll()) or what(), "the host acts")
    return [*filter(None, messages)]


def test_a_frozen_lighthouse_is_replaced_and_its_host_follows_when_it_wakes(host, tmp_path, monkeypatch) -> None:
    (first, old), (second, new) = host(), host()
    poll_until(lambda: published_port(tmp_path), first)
    poll_until(lambda: second.lighthouse, second)
    with old.frozen(), monkeypatch.context() as patch:
        for name in ("HUNG_S", "HEARTBEAT_TIMEOUT_S"):
            patch.setattr(election, name, 0.2)
        patch.setattr(discovery, "CONNECT_TIMEOUT_S", 0.2)
        assert "has not responded" in poll_until(lambda: second.serving, second)[0]
    poll_until(lambda: published_port(tmp_path) == new.port, second)
    assert poll_until(lambda: not first.serving, first) == [f"the lighthouse moved to 127.0.0.1:{new.port}"]
    first.close()
    assert published_port(tmp_path) == new.port


def test_a_launcher_sends_no_heartbeats_for_its_frozen_lighthouse(host, tmp_path, monkeypatch) -> None:
    """Otherwise the other hosts would take the silence for a network partition, and wait."""
    (first, server), claim = host(), tmp_path / "machines/lighthouse-1"
    poll_until(lambda: published_port(tmp_path), first)
    claimed_at = claim.stat().st_mtime_ns
    poll_until(lambda: claim.stat().st_mtime_ns > claimed_at, first)
    monkeypatch.setattr(discovery, "UNRESPONSIVE_S", 0.0)
    monkeypatch.setattr(discovery, "CONNECT_TIMEOUT_S", 0.1)
    with server.frozen():
        touched_at = claim.stat().st_mtime_ns
        first.poll()
        assert claim.stat().st_mtime_ns == touched_at


def test_a_lighthouse_is_published_only_once_it_responds(host, tmp_path, monkeypatch) -> None:
    first, server = host()
    with server.frozen(), monkeypatch.context() as patch:
        patch.setattr(discovery, "CONNECT_TIMEOUT_S", 0.1)
        first.poll()
        first.poll()
        assert first.serving and published_port(tmp_path) is None
    poll_until(lambda: published_port(tmp_path), first)


def test_a_host_that_leaves_while_its_lighthouse_starts_is_not_waited_for(host, monkeypatch) -> None:
    (first, _), (second, _) = host(), host()
    first.poll()
    first.close()
    monkeypatch.setattr(discovery, "START_S", 3600.0)
    assert second.poll() == "the launcher that ran the lighthouse has exited" and second.serving == 2


@pytest.mark.parametrize("failovers", [0, 1])
def test_a_host_that_wakes_to_new_files_does_not_publish_its_old_lighthouse(
    host, tmp_path, monkeypatch, failovers
) -> None:
    for _ in range(failovers):
        earlier, _ = host()
        earlier.poll()
        earlier.close()
    stale, _ = host()
    poll_until(lambda: published_port(tmp_path), stale)
    shutil.rmtree(tmp_path / "machines")
    fresh, server = host()
    poll_until(lambda: published_port(tmp_path), fresh)
    for name in ("UNRESPONSIVE_S", "HEARTBEAT_TIMEOUT_S"):
        monkeypatch.setattr(election, name, 0.2)
    with pytest.raises(ConfigError, match="another run has replaced these files"):
        poll_until(lambda: False, stale)
    assert not stale.serving and published_port(tmp_path) == server.port


def test_a_failure_to_publish_is_reported_once_and_so_is_its_end(host, tmp_path, monkeypatch) -> None:
    (first, _), messages, attempts = host(), list[str](), list[str]()

    def fail(name: str, _: str) -> None:
        attempts.append(name)
        raise OSError("No space left on device")

    monkeypatch.setattr(discovery, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(discovery, "UNRESPONSIVE_S", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr(first.files, "write", fail)
        first.watch(messages.append)
        eventually(lambda: len(attempts) > 3, "the host tries again")
    eventually(lambda: published_port(tmp_path) and messages[1:], "the lighthouse is published")
    warning, recovery = messages
    assert warning.startswith("warning: ") and "No space left" in warning and "available again" in recovery
