"""A new run directory starts as the run in its store has, whatever its script finds on the disk."""

import json
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from outlast.config.sources.script_options import ScriptOptions
from outlast.core.events import EventLog
from outlast.core.store.starting_checkpoint import LOCAL_DIR, STORED_DIR, StartingCheckpoint
from outlast.core.store.startup_files import RANDOM_INIT, StartupUploader
from outlast.core.store.store_ownership import StoreClaim
from outlast.errors import ConfigError, StorageError
from outlast.frameworks import starting_checkpoint as choice
from outlast.frameworks.starting_checkpoint import starting_checkpoint
from outlast.launch.outputs.finished import finished_step
from outlast.launch.store.stored_start import adopt_stored_start
from outlast.programs.records.script_start import ScriptStart, first_value, read_start, stored_hash_seed, write_start


def checkpoint(directory: Path, text: str) -> str:
    (path := directory / text / "checkpoint-3").mkdir(parents=True, exist_ok=True)
    (path / "weights").write_text(text)
    return str(path)


def weights(path: str | None) -> str | None:
    return path and Path(path, "weights").read_text()


def stored_run(directory: Path, source: str | None) -> str:
    """Start a run in `directory/first`, and return its store."""
    run_dir, store = directory / "first", str(directory / "store")
    starting_checkpoint(run_dir, store, source)
    StoreClaim(store, run_dir).acquire({"step": 0, "trajectory": {}}, {})
    StartupUploader(run_dir, store).upload(replaces=True)
    record = StartingCheckpoint.read(run_dir / LOCAL_DIR)
    assert record and record.upload(run_dir / LOCAL_DIR, store, 1.0)
    return store


@pytest.mark.parametrize("found", [None, "own", "other"])
@pytest.mark.parametrize("first", [None, "own"])
def test_the_store_decides(first: str | None, found: str | None, tmp_path: Path) -> None:
    store, requested = (
        stored_run(tmp_path, first and checkpoint(tmp_path, first)),
        found and checkpoint(tmp_path, found),
    )
    starting_checkpoint(tmp_path / "next", "", requested)  # as a launch does that is then rejected
    assert weights(starting_checkpoint(tmp_path / "next", store, requested)) == first
    assert weights(requested) == found


def test_a_launch_that_has_trained_nothing_can_be_corrected(tmp_path: Path) -> None:
    store = stored_run(tmp_path, checkpoint(tmp_path, "wrong"))
    claim = Path(store, "run.json")
    claim.write_text(json.dumps(json.loads(claim.read_text()) | {"time_s": 1.0}))
    assert weights(starting_checkpoint(tmp_path / "next", store, checkpoint(tmp_path, "right"))) == "right"


def test_a_damaged_or_missing_upload_needs_a_host_with_the_checkpoint(tmp_path: Path, monkeypatch: Any) -> None:
    store = stored_run(tmp_path, source := checkpoint(tmp_path, "own"))
    next(Path(store, STORED_DIR).iterdir()).write_text("bad")
    with pytest.raises(ConfigError, match="is damaged"):
        starting_checkpoint(tmp_path / "next", store, None)
    shutil.rmtree(Path(store, STORED_DIR))
    monkeypatch.setattr(choice, "UPLOAD_WAIT_S", 0.0)
    with pytest.raises(StorageError, match="lacks checkpoint-3/weights"):
        starting_checkpoint(tmp_path / "next", store, None)
    assert weights(starting_checkpoint(tmp_path / "next", store, source)) == "own"


@pytest.mark.parametrize("name", ["../weights", "/weights"])
def test_a_record_names_only_files_within_the_copy(name: str) -> None:
    with pytest.raises(ConfigError, match="outside the checkpoint"):
        StartingCheckpoint.parse(json.dumps({"source": "a", "version": "", "files": {name: [1, "0"]}}).encode(), "")


@pytest.mark.parametrize("first", [None, "own"])
def test_the_directory_of_an_earlier_release_keeps_its_starting_point(first: str | None, tmp_path: Path) -> None:
    (tmp_path / "trainer").mkdir()
    if first:
        shutil.copytree(checkpoint(tmp_path, first), tmp_path / "trainer/checkpoint")
    events = EventLog(tmp_path, "g0.first")
    events.emit("start", trajectory={"steps": 1})
    events.close()
    assert weights(starting_checkpoint(tmp_path, "", checkpoint(tmp_path, "later"))) == first


def test_a_new_run_directory_has_the_stored_seeds(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    start = ScriptStart(default_seed=5, data_parallel=2, threads=3)
    write_start(tmp_path / "first", start)
    first_value(tmp_path / "first", "hash_seed", "7")
    (tmp_path / "first" / RANDOM_INIT).write_text("samples")
    store = stored_run(tmp_path, None)
    assert adopt_stored_start(tmp_path / "next", store, ScriptOptions(), ScriptStart()) == (start, True)
    assert read_start(tmp_path / "next") == start
    assert stored_hash_seed(tmp_path / "next") == {"PYTHONHASHSEED": "7"}
    assert (tmp_path / "next" / RANDOM_INIT).read_text() == "samples"


def test_an_outage_doesnt_give_a_new_run_directory_other_seeds(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr("outlast.core.store.client.read_retries.RETRY_DELAYS_S", ())
    monkeypatch.setattr("outlast.core.store.client.remote_fs.RemoteFS.files", Mock(side_effect=TimeoutError))
    with pytest.raises(StorageError, match="can't be read"):
        adopt_stored_start(tmp_path, str(tmp_path / "store"), ScriptOptions(), ScriptStart())


@pytest.mark.parametrize(("checkpoints", "expected"), [([10, 12], 12), ([10], 12), ([], 12), ([12, 15], None)])
def test_a_run_is_finished_until_it_has_a_later_checkpoint(checkpoints: list[int], expected: int | None) -> None:
    assert finished_step(["model.pt", "_finished/8", "_finished/12"], checkpoints) == expected
