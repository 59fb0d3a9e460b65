"""The store decides which run it holds."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from outlast.core.run_dir import checkpoint_files
from outlast.core.store.run_id import read_run_id, share_run_id, stored_run_id
from outlast.errors import ConfigError


def directory(path, *, has_trained):
    (checkpoint_files.checkpoint_path(path, 5) if has_trained else path).mkdir(parents=True)
    return path


def test_hosts_that_start_together_get_one_id(tmp_path):
    disks, store = [directory(tmp_path / str(i), has_trained=False) for i in range(8)], str(tmp_path / "store")
    with ThreadPoolExecutor(8) as pool:
        ids = {*pool.map(lambda disk: share_run_id(store, disk), disks)}
    assert ids == {*map(read_run_id, disks)} == {stored_run_id(store)} != {""}


def test_a_run_from_before_ids_adopts_the_stores_and_keeps_it_in_another_store(tmp_path):
    run_id = share_run_id(str(tmp_path / "store"), directory(tmp_path / "new", has_trained=False))
    old = directory(tmp_path / "old", has_trained=True)
    assert share_run_id(str(tmp_path / "store"), old) == share_run_id(str(tmp_path / "moved"), old) == run_id


def test_only_a_directory_with_progress_is_rejected_for_its_id(tmp_path):
    trained, aborted = directory(tmp_path / "a", has_trained=True), directory(tmp_path / "b", has_trained=False)
    earlier = share_run_id(str(tmp_path / "yesterday"), trained)
    assert share_run_id(str(tmp_path / "yesterday"), aborted) == earlier
    store = str(tmp_path / "today")
    with pytest.raises(ConfigError, match="has been emptied"):
        share_run_id(store, trained, is_only_store=True)
    assert share_run_id(store, aborted, is_only_store=True) != earlier
    with pytest.raises(ConfigError, match=f"holds the run {earlier}"):
        share_run_id(store, trained)
    assert read_run_id(trained) == earlier
