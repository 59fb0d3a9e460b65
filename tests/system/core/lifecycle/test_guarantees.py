"""What a launch's exit code says about its store, with real processes."""

from pathlib import Path

from endings import ended, start
from runs import eventually

from outlast.core.store.checkpoint_store import CheckpointStore


def test_a_stop_that_misses_the_store_exits_with_3_and_the_same_command_continues(tmp_path: Path) -> None:
    host, store = tmp_path / "a", tmp_path / "store"
    flags = "--data-parallel 1 --checkpoint.stop_grace_s=4"
    launch = start(host, flags, WAIT_AT=7, STOP_AT=8)
    eventually(lambda: (host / "waiting").exists() and CheckpointStore(str(store)).valid_steps(), "a stored checkpoint")
    (store / "checkpoints/step-00000008").touch()  # a file in place of the directory fails its upload
    (host / "continue").touch()
    assert "the store's newest checkpoint is of step 4" in ended(launch, 3)

    (store / "checkpoints/step-00000008").unlink()
    assert "resumed from step 8" in ended(start(host, flags))
    assert len([*host.glob("runs/*")]) == 1
    assert max(CheckpointStore(str(store)).valid_steps()) == 12
