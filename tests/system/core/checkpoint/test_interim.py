"""Checkpoints by time: their schedule, what is kept, and their upload while a step runs."""

from runs import eventually

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from tests.unit.core.checkpoint.test_interim import always_late as always_late
from tests.unit.core.checkpoint.test_interim import start, wait_for_writes


def test_only_the_newest_interim_checkpoint_is_kept_on_disk_and_in_the_store(tmp_path, always_late):
    _, trainer = start(tmp_path, store=str(tmp_path / "store"), keep_latest_k=2)
    store = CheckpointStore(str(tmp_path / "store"))
    for _ in range(14):
        trainer.train_step()
        wait_for_writes()
        eventually(lambda: not trainer._outlast_engine.checkpoints.store.poll(), "the upload has ended")
    assert checkpoint_files.checkpoint_steps(trainer.run_dir) == store.valid_steps() == [14, 12, 8]
    trainer.events.close()


def test_a_checkpoint_and_its_events_reach_the_store_before_the_next_step(tmp_path):
    _, trainer = start(tmp_path, store=str(tmp_path / "store"))
    for _ in range(4):
        trainer.train_step()
    eventually(lambda: CheckpointStore(str(tmp_path / "store")).valid_steps() == [4], "the checkpoint is uploaded")
    eventually(lambda: any(e.get("action") == "store" for e in read_events(tmp_path / "store")), "so is its event")
    trainer.events.close()
