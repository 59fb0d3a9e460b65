"""Checkpoints are the source of truth for a run's settings, its best step and the ownership of its store."""

import json
import shutil
import threading
import tomllib
from pathlib import Path

import pytest
import torch
from cases import in_full
from remote_stores import address, bucket, server  # noqa: F401
from tiny_runs import events_of, tiny_config, tiny_corpus, tiny_trainer, trained

from outlast.config import kept_toml
from outlast.core.run_dir import checkpoint_files
from outlast.core.store.checkpoint_store import CheckpointStore
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.store_ownership import CLAIM, ForeignStoreError, StoreClaim
from outlast.errors import UserError
from outlast.launch.run_directory import RunDirectory
from outlast.trainer.commands.sample import RunModel
from outlast.trainer.config import Config
from outlast.trainer.config.stored import check_stored_config
from outlast.trainer.evaluation import Evaluator
from tests.system.faults.test_rollback import stop_at
from tests.system.faults.test_run_state import in_store

# --- Settings --------------------------------------------------------------------------------------


def test_a_stale_config_file_is_ignored(tmp_path: Path):
    """Four heads and two give the same shapes, so loading the weights wouldn't reveal the mismatch."""
    stale = tiny_config(tmp_path, model={"n_heads": 4, "n_kv_heads": 2})
    tiny_trainer(stale).begin()
    config = tiny_config(tmp_path)
    trainer = trained(config)
    assert tomllib.loads((tmp_path / "config.toml").read_text())["model"]["n_heads"] == 2
    (tmp_path / "config.toml").write_text(kept_toml(stale))  # as earlier versions left it
    tokens = torch.tensor([list(b"the quick fox")])
    assert torch.equal(RunModel(tmp_path).model(tokens), trainer.model.cpu().eval()(tokens))
    with pytest.raises(UserError, match=r"trained with model\.n_heads = 2"):
        check_stored_config(stale, tmp_path)
    check_stored_config(config, tmp_path)
    directory = RunDirectory(tmp_path)
    try:
        directory.write_config(config)
    finally:
        directory.close()


def test_a_moved_corpus_is_found_through_the_config_file(tmp_path: Path):
    shutil.copytree(tiny_corpus(), tmp_path / "old")
    trained(tiny_config(tmp_path / "run", data={"path": str(tmp_path / "old")}))
    (tmp_path / "old").rename(tmp_path / "new")
    file = tmp_path / "run/config.toml"
    file.write_text(file.read_text().replace(str(tmp_path / "old"), str(tmp_path / "new")))
    assert RunModel(tmp_path / "run").corpus.path == tmp_path / "new"


def test_export_and_sample_warn_when_they_skip_the_last_checkpoint(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    trained(tiny_config(tmp_path))
    (tensors,) = checkpoint_files.checkpoint_path(tmp_path, 6).glob("*.safetensors")
    tensors.write_bytes(bytes(tensors.stat().st_size))
    assert RunModel(tmp_path).step == 4 and f"step 6 is unusable: {tensors}" in capsys.readouterr().err
    shutil.rmtree(tensors.parent)
    assert RunModel(tmp_path).step == 4 and "of step 6, is missing" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["step-4", *in_full("step-000000004", "step-²")])
def test_a_misnamed_checkpoint_directory_is_skipped(tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str):
    config = tiny_config(tmp_path)
    stop_at(config, 4)
    checkpoint_files.checkpoint_path(tmp_path, 4).rename(checkpoint_files.checkpoints_dir(tmp_path) / name)
    assert trained(config).step == 6 and events_of(config, "start")[-1]["step"] == 2
    assert ("must be named step-00000004" in capsys.readouterr().out) == name.isascii()


# --- The best checkpoint ---------------------------------------------------------------------------


@pytest.mark.parametrize("shared_directory", [True, *in_full(False)])
def test_the_best_checkpoint_survives_a_change_of_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared_directory: bool
):
    """In semi-synchronous training only the leader validates, so its successor has seen none of the losses."""
    report = Evaluator.report_validation
    monkeypatch.setattr(Evaluator, "report_validation", lambda self, _: report(self, float(self._engine.step)))

    def config(directory: str) -> Config:
        return tiny_config(
            tmp_path / directory,
            training={"steps": 10},
            validation={"enable": True, "interval": 2, "samples": 2},
            checkpoint={"keep_best": True, "keep_latest_k": 1, "store": str(tmp_path / "store")},
            fault_tolerance={"semi_sync_method": "local_sgd", "sync_steps": 2},
        )

    first = tiny_trainer(config("first"))
    monkeypatch.setattr(first, "more", lambda: first.step < 4)
    first.train()
    second = tiny_trainer(config("first" if shared_directory else "second"))
    engine = second._outlast_engine
    load_metadata = engine.load_metadata
    monkeypatch.setattr(engine, "load_metadata", lambda metadata: load_metadata({**metadata, "losses": []}))
    second.train()
    assert CheckpointStore(str(tmp_path / "store")).valid_steps() == [10, 2]
    assert 2 in checkpoint_files.checkpoint_steps(tmp_path / "first")


# --- Store ownership -------------------------------------------------------------------------------


def test_exactly_one_of_simultaneous_claims_on_a_store_succeeds(address: str, tmp_path: Path):  # noqa: F811
    won, barrier = list[int](), threading.Barrier(6)

    def claim(seed: int) -> None:
        barrier.wait(60)
        try:
            StoreClaim(address, tmp_path / str(seed)).acquire({"step": 0, "trajectory": {"seed": seed}}, {})
        except ForeignStoreError:
            return
        won.append(seed)

    threads = [threading.Thread(target=claim, args=(seed,)) for seed in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert won == [json.loads(RemoteFS(address).read(CLAIM))["trajectory"]["seed"]]


def test_a_second_run_is_rejected_before_the_first_has_a_checkpoint(tmp_path: Path):
    store = str(tmp_path / "store")
    tiny_trainer(in_store(tmp_path / "first", store)).begin()
    with pytest.raises(
        UserError, match=r"belongs to another run \(claimed from .*first; training.seed = 0 there and 1"
    ):
        tiny_trainer(in_store(tmp_path / "second", store, seed=1)).begin()
    assert trained(in_store(tmp_path / "first", store, seed=1)).step == 6, "an aborted start may be corrected"


@pytest.mark.parametrize(
    "claimed", [pytest.param(True, id="claimed"), *in_full(pytest.param(False, id="written by 7bea017"))]
)
def test_a_resume_leaves_another_runs_store_alone(tmp_path: Path, claimed: bool):
    store = str(tmp_path / "store")
    stop_at(in_store(tmp_path / "first", store), 2)
    if not claimed:
        RemoteFS(store).remove(CLAIM)
    before = RemoteFS(store).files()
    stop_at(in_store(tmp_path / "second", "", seed=1), 4)
    with pytest.raises(UserError, match="belongs to another run"):
        trained(in_store(tmp_path / "second", store, seed=1))
    assert RemoteFS(store).files() == before
    trained(in_store(tmp_path / "first", store, lr=1e-4))
    assert CheckpointStore(store).valid_steps() == [6] and CLAIM in RemoteFS(store).files(), (
        "the run that wrote the store adopts it, even with changed settings"
    )


def test_a_copy_that_continues_with_other_settings_is_another_run(tmp_path: Path):
    store = str(tmp_path / "store")
    stop_at(in_store(tmp_path / "first", store), 2)
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    stop_at(in_store(tmp_path / "copy", "", lr=1e-4), 4)
    trained(in_store(tmp_path / "first", store))
    with pytest.raises(UserError, match=r"optimizer.lr = 0.003 there and 0.0001 here, from step 3 on"):
        trained(in_store(tmp_path / "copy", store, lr=1e-4))
