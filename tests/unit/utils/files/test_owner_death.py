"""The rule by which the owner of a claim counts as dead, and the evidence that a store gives for it."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from outlast.core.run_dir.run_lock import GONE_S
from outlast.launch.multinode import shared_files
from outlast.launch.multinode.shared_files import StoreFiles
from outlast.utils.files import file_heartbeat
from outlast.utils.files.owner_death import OwnerTimeout, Silence, is_alive_by_lock, is_dead


def test_a_free_lock_proves_death_only_in_its_own_domain() -> None:
    locks = (True, False, None)
    assert [is_alive_by_lock(is_locked, is_same_domain=True) for is_locked in locks] == [True, False, None]
    assert [is_alive_by_lock(is_locked, is_same_domain=False) for is_locked in locks] == [True, None, None]


def test_neither_kind_of_evidence_replaces_the_other() -> None:
    timeout = OwnerTimeout(silence=5, age_s=30)
    assert is_dead(timeout, silence=5, age_s=30)
    assert not is_dead(timeout, age_s=1e9)
    assert not is_dead(timeout, silence=1e9)


def test_any_other_heartbeat_ends_a_silence() -> None:
    silence = Silence(100.0).after_read(100.0, 1).after_read(100.0, 2)
    assert silence.duration == 3
    assert silence.after_read(99.0, 1) == Silence(99.0), "a clock may be set back"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Make the clocks of the shared files show the attribute `now`."""
    clock = SimpleNamespace(now=time.time())
    clock.time = clock.monotonic = lambda: clock.now
    monkeypatch.setattr(file_heartbeat, "time", clock)
    monkeypatch.setattr(shared_files, "time", clock)
    return clock


def test_a_slow_read_is_no_silence(clock: SimpleNamespace) -> None:
    def read_slowly(_: str) -> int:
        clock.now += 100
        return 0

    timer = file_heartbeat.SilenceTimer(read_slowly)
    timer.measure("file")
    clock.now += 2
    assert timer.measure("file").duration == pytest.approx(2)


def test_an_old_file_in_a_store_is_watched_if_a_silence_is_required(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: SimpleNamespace
) -> None:
    monkeypatch.setenv("OUTLAST_TOKEN", "secret")
    owner, newcomer, observer = (StoreFiles(str(tmp_path / "store"), tmp_path) for _ in range(3))
    assert owner.create("place-0", "owner")
    assert not newcomer.is_abandoned("place-0")
    clock.now += GONE_S + 1
    assert newcomer.is_abandoned("place-0")
    assert not observer.is_abandoned("place-0", min_silence_s=15)
    clock.now += 16
    assert observer.is_abandoned("place-0", min_silence_s=15)
    owner.touch("place-0", "owner")
    assert not observer.is_abandoned("place-0", min_silence_s=15)
