"""The count of a whole run's restarts, which all launches share."""

from pathlib import Path

from remote_stores import write_checkpoint

from outlast.launch.restart_count import RestartCount
from outlast.launch.restart_policy import MAX_RESTARTS, check_restarts
from outlast.state.storage.checkpoint_files import checkpoint_path
from outlast.state.storage.checkpoint_store import CheckpointStore
from outlast.state.storage.store_ownership import is_abandoned


def test_the_count_spans_hosts_and_begins_anew_with_each_checkpoint(tmp_path: Path) -> None:
    store = str(tmp_path / "store")
    first, second = RestartCount(tmp_path / "a"), RestartCount(tmp_path / "b")
    assert [first.add(store, 1, "a1"), first.add(store, 1, "a2"), second.add(store, 1, "b1")] == [
        (1, 0),
        (2, 0),
        (3, 0),
    ]
    assert first.add(store, 1, "b1") == (3, 0), "each host of a group reports that group's failure"
    write_checkpoint(tmp_path / "a", 4)
    CheckpointStore(store).send(checkpoint_path(tmp_path / "a", 4), 4)
    assert second.add(store, 1, "b2") == (1, 4)
    assert [path.name for path in Path(store, "restarts").iterdir()] == ["1-4-0.b2"]


def test_a_store_that_fails_leaves_the_count_of_this_launch(tmp_path: Path) -> None:
    (tmp_path / "store").write_text("not a directory")
    count = RestartCount(tmp_path)
    assert [count.add(str(tmp_path / "store"), 1, name)[0] for name in "ab"] == [1, 2]


def test_groups_that_fail_together_make_one_restart(tmp_path: Path) -> None:
    count = RestartCount(tmp_path)
    assert [count.have_all_failed(group, [0, 1]) for group in (0, 0, 1)] == [False, False, True]
    count.add("", 1, "a")
    assert not count.have_all_failed(0, [0, 1])


def test_the_launch_fails_at_the_limit_and_beyond() -> None:
    assert [bool(check_restarts(MAX_RESTARTS + more, 0, "")) for more in (-1, 0, 1)] == [False, True, True]


def test_a_host_that_is_starting_with_a_corrected_command_does_not_keep_a_failed_run_alive() -> None:
    failed = [{"kind": "launch", "t": 1}, {"kind": "end", "t": 3}]
    newcomer = [{"kind": "launch", "t": 100}, {"kind": "alive", "t": 100, "is_starting": True}]
    assert is_abandoned([failed, newcomer], claimed_at=2, now=101)
    assert not is_abandoned([failed, [*newcomer, {"kind": "alive", "t": 101}]], claimed_at=2, now=101)
