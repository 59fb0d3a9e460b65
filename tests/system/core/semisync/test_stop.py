"""A stop keeps the rounds that follow the checkpoint of its step, on disk and in the store."""

import shutil
from pathlib import Path

import pytest
from scripted import ConstantStepTrainer
from tiny_runs import tiny_config, tiny_trainer

from outlast.core.lifecycle.commit_id import CommitId
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.trainer.config import Config


def streaming_config(run_dir: Path, store: Path) -> Config:
    settings = {"semi_sync_method": "local_sgd", "sync_steps": 4, "num_fragments": 2}
    checkpoint = {"interval": 4, "store": str(store)}
    return tiny_config(run_dir, fault_tolerance=settings, checkpoint=checkpoint, training={"steps": 8})


@pytest.mark.parametrize("disk", ["the same", "empty", "with the earlier round"])
def test_a_later_round_replaces_the_checkpoint_of_its_step(tmp_path: Path, disk: str) -> None:
    run_dir, other_dir, store = tmp_path / "run", tmp_path / "other", CheckpointStore(str(tmp_path / "store"))
    trainer = tiny_trainer(streaming_config(run_dir, tmp_path / "store"), ConstantStepTrainer)
    engine = trainer._outlast_engine
    trainer.begin()
    for _ in range(2):
        for plan in engine.sync.local_steps():
            engine.plan = plan
            trainer.train_step()
    engine.finish()
    assert store.newest_commit() == CommitId(step=4, round=2)
    if disk == "with the earlier round":
        shutil.copytree(run_dir, other_dir)

    engine.stop.request()
    for _ in range(2):  # rounds without inner steps, as when the other groups have trained none before their stop
        engine.sync.start_round()
        engine.sync.commit(engine.sync.reduce(None, 0))
    engine.finish()
    assert store.newest_commit() == checkpoint_files.newest_unverified_commit(run_dir) == CommitId(step=4, round=4)
    names = [path.name.rpartition("-")[2] for path in (tmp_path / "store/checkpoints/step-00000004").iterdir()]
    assert names.count("state.json") == 1, "the replaced files are removed"

    config = streaming_config(run_dir if disk == "the same" else other_dir, tmp_path / "store")
    resumed = tiny_trainer(config, ConstantStepTrainer)
    resumed.train()
    assert all((p == -8).all() for p in resumed.model.parameters())
