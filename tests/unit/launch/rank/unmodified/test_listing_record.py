"""The record of listings survives a kill, a full disk and another run's store, and never drops a name."""

from pathlib import Path

import pytest

from outlast.core.store.startup_files import StartupUploader
from outlast.errors import ConfigError
from outlast.launch.rank.unmodified.listing_record import ListingRecord
from outlast.launch.store.stored_start import prepare_listings

NAMES = [b"a", b"b", b"c"]


def order(run_dir: Path, launch: str, found: list[int]) -> list[int]:
    run_dir.mkdir(exist_ok=True)
    return list(ListingRecord(run_dir, launch, bool).positions(b"/data", NAMES, found))


def test_half_of_a_line_hides_no_later_one(tmp_path: Path) -> None:
    (tmp_path / "listings").mkdir()
    (tmp_path / "listings/lasting.jsonl").write_text('\n["10093e')
    assert order(tmp_path, "first", [2, 0, 1]) == order(tmp_path, "second", [0, 1, 2]) == [2, 0, 1]


def test_an_order_that_is_no_permutation_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="is damaged"):
        order(tmp_path, "first", [2, 2, 1])


def test_a_failed_write_is_repeated_by_the_next_checkpoint(tmp_path: Path) -> None:
    record = ListingRecord(tmp_path / "run", "first", bool)
    assert list(record.positions(b"/data", NAMES, [2, 0, 1])) == [2, 0, 1]
    (tmp_path / "run").mkdir()
    record.flush()
    assert order(tmp_path / "run", "second", [0, 1, 2]) == [2, 0, 1]


@pytest.mark.parametrize(("run_id", "expected"), [("0" * 16, [2, 0, 1]), ("1" * 16, [1, 2, 0])])
def test_only_the_runs_own_store_replaces_its_orders(tmp_path: Path, run_id: str, expected: list[int]) -> None:
    store = tmp_path / "store"
    order(tmp_path / "a", "first", [2, 0, 1])
    StartupUploader(tmp_path / "a", str(store)).upload_listings()
    (store / "run_id").write_text("0" * 16)
    order(tmp_path / "b", "second", [1, 2, 0])
    (tmp_path / "b/run_id").write_text(run_id)
    (tmp_path / "b/checkpoints/step-00000001").mkdir(parents=True)
    prepare_listings(tmp_path / "b", str(store))
    assert order(tmp_path / "b", "third", [0, 1, 2]) == expected


def test_a_launch_that_has_not_trained_leaves_no_order(tmp_path: Path) -> None:
    order(tmp_path, "first", [2, 0, 1])
    (users_file := tmp_path / "listings/houses.jsonl").touch()
    prepare_listings(tmp_path, "")
    assert order(tmp_path, "second", [0, 1, 2]) == [0, 1, 2]
    assert users_file.exists()
