"""The count of a whole run's restarts, which all launches share."""

from pathlib import Path

from remote_stores import write_checkpoint

from outlast.core.run_dir.checkpoint_files import checkpoint_path
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.store_ownership import is_abandoned
from outlast.launch.replicas.restart_count import RestartCount
from outlast.launch.replicas.restart_policy import MAX_RESTARTS, check_restarts


def fail(count: RestartCount, store: str) -> tuple[int, int]:
    """Count the failure of a group that has started just now."""
    return count.add(store, 1, count.read(store))


def test_the_count_spans_hosts_and_begins_anew_with_each_checkpoint(tmp_path: Path) -> None:
    store = str(tmp_path / "store")
    first, second = RestartCount(tmp_path / "a"), RestartCount(tmp_path / "b")
    assert [fail(first, store), fail(first, store), fail(second, store)] == [(1, 0), (2, 0), (3, 0)]
    write_checkpoint(tmp_path / "a", 4)
    CheckpointStore(store).send(checkpoint_path(tmp_path / "a", 4), 4)
    assert fail(second, store) == (1, 4)
    assert [path.name for path in Path(store, "restarts").iterdir()] == ["1-4-0.1"]


def test_hosts_that_fail_together_make_one_restart(tmp_path: Path) -> None:
    store = str(tmp_path / "store")
    hosts = [RestartCount(tmp_path / str(number)) for number in range(MAX_RESTARTS)]
    for expected in (1, 2):
        at_start = [host.read(store) for host in hosts]
        assert {host.add(store, 1, seen)[0] for host, seen in zip(hosts, at_start, strict=True)} == {expected}


def test_a_launch_that_may_be_another_runs_uses_up_no_restart(tmp_path: Path) -> None:
    store = str(tmp_path / "store")
    other = RestartCount(tmp_path / "other")
    assert [other.add(store, 1, other.read(store), has_joined=False)[0] for _ in range(2)] == [1, 2]
    assert fail(RestartCount(tmp_path / "own"), store) == (1, 0)


def test_a_store_that_fails_leaves_the_count_of_this_launch(tmp_path: Path) -> None:
    (tmp_path / "store").write_text("not a directory")
    count = RestartCount(tmp_path)
    assert [fail(count, str(tmp_path / "store"))[0] for _ in range(2)] == [1, 2]


def test_groups_that_fail_together_make_one_restart(tmp_path: Path) -> None:
    count = RestartCount(tmp_path)
    assert [count.have_all_failed(group, [0, 1]) for group in (0, 0, 1)] == [False, False, True]
    count.forget_failures()
    assert not count.have_all_failed(0, [0, 1])


def test_the_launch_fails_at_the_limit_and_beyond() -> None:
    assert [bool(check_restarts(MAX_RESTARTS + more, 0, "")) for more in (-1, 0, 1)] == [False, True, True]


def test_a_host_that_is_starting_with_a_corrected_command_does_not_keep_a_failed_run_alive() -> None:
    failed = [{"kind": "launch", "t": 1}, {"kind": "end", "t": 3}]
    newcomer = [{"kind": "launch", "t": 100}, {"kind": "alive", "t": 100, "is_starting": True}]
    assert is_abandoned([failed, newcomer], claimed_at=2, now=101)
    assert not is_abandoned([failed, [*newcomer, {"kind": "alive", "t": 101}]], claimed_at=2, now=101)
