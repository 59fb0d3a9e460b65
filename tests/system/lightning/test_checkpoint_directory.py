"""A run that continues in the working directory /b says if `ModelCheckpoint` doesn't follow it there."""

from types import SimpleNamespace

import pytest
from lightning.pytorch.callbacks import ModelCheckpoint

from outlast.lightning.logs.checkpoint_files import CheckpointFiles


@pytest.mark.parametrize(
    ("saved_dir", "own_dir", "old_cwd", "warns"),
    [
        ("/a/out", "/b/out", "/a", False),  # it moves
        ("/a/out", "/b/out", None, True),
        ("/a/out", "/b/out", "/b", True),  # an earlier resume has left it behind
        ("/a/logs/version_0", "/a/logs/version_1", "/a", True),
        ("/a/out", "/a/out", "/a", False),
        ("/b/out-10h", "/b/out-11h", "/b", False),
        ("/data/out-10h", "/data/out-11h", "/b", False),
    ],
)
def test_a_directory_that_stays_behind_gets_a_warning(monkeypatch, capsys, saved_dir, own_dir, old_cwd, warns):
    callback = ModelCheckpoint(own_dir)
    monkeypatch.setattr("outlast.lightning.logs.checkpoint_files.working_dir", lambda: "/b")
    files = CheckpointFiles(SimpleNamespace(checkpoint_callbacks=[callback], local_rank=0))
    files.note_locations()
    files.relocated({callback.state_key: {"dirpath": saved_dir}}, old_cwd)
    assert ("ModelCheckpoint keeps using" in "".join(capsys.readouterr())) == warns
