"""Uploads of a run's events to a store that is a directory."""

from pathlib import Path

import pytest
from fsspec.implementations.local import LocalFileSystem

from outlast.core.events import event_files
from outlast.core.store.event_sync import download_events, upload_events


class KilledError(Exception):
    """The writer was killed."""


def test_a_kill_during_an_upload_keeps_the_stored_events(tmp_path, monkeypatch):
    run_dir, store = tmp_path / "run", tmp_path / "store"
    log = run_dir / "events" / "g0.c13c72ec.jsonl"
    log.parent.mkdir(parents=True)
    log.write_text("first\n")
    upload_events(run_dir, str(store))

    def open_and_die(fs, path, data):
        Path(path).write_bytes(b"")
        raise KilledError

    log.write_text("first\nsecond\n")
    with monkeypatch.context() as patch, pytest.raises(KilledError):
        patch.setattr(LocalFileSystem, "pipe_file", open_and_die)
        upload_events(run_dir, str(store))
    download_events(str(store), tmp_path / "copy")
    assert [file.read_text() for file in (tmp_path / "copy" / "events").iterdir()] == ["first\n"]

    upload_events(run_dir, str(store))
    assert [file.read_text() for file in event_files(store)] == ["first\nsecond\n"]
