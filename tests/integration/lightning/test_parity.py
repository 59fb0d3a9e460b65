"""`survive(trainer).fit` matches plain Lightning, and resumes and heals are bitwise identical."""

import json
import multiprocessing
import subprocess
import sys
import threading
from collections import UserDict
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, ModelPruning
from lightning.pytorch.cli import SaveConfigCallback
from lightning.pytorch.utilities import rank_zero_only, rank_zero_warn
from lightning_programs import PROGRAMS, Interrupts, ListLogger, Plain, Rows, fit, hook_recorder, outcome
from parity.healing import InProcessHeal
from paths import SUPPORT
from torch.utils.data import DataLoader, default_collate

from outlast.api import gradients
from outlast.config.launch_context import LaunchContext, launch_context
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.lightning import survive
from outlast.lightning.leader import LeaderRole

pytestmark = pytest.mark.filterwarnings("ignore")
QUICK = {(name, 3) for name in ("Collects", "EpochHooks", "Counts", "Finetunes")}
HEALED = (
    "NormalizesLate",
    "Queues",
    "Shrinks",
    "NormalizedTeacher",
    "Half",
    "HalfAdversarial",
    "Streams",
    "StreamsEndlessly",
    "Shards",
)
CASES = [pytest.param(n, k, marks=[] if (n, k) in QUICK else [pytest.mark.full]) for n in PROGRAMS for k in (3, 1)]


def plain(trainer: L.Trainer) -> L.Trainer:
    return trainer


def assert_same(found: Any, expected: Any, rtol: float = 0.0) -> None:
    """Compare nested values, numbers up to a relative tolerance."""
    if isinstance(expected, dict):
        assert found.keys() == expected.keys()
        found, expected = [found[key] for key in expected], [*expected.values()]
    if isinstance(expected, list | tuple):
        assert len(found) == len(expected)
        for a, b in zip(found, expected, strict=True):
            assert_same(a, b, rtol)
    elif isinstance(expected, float | torch.Tensor):
        a, b = torch.as_tensor(found), torch.as_tensor(expected)
        assert a.dtype == b.dtype and (a - b).abs().max() <= rtol * b.abs().max(), (found, expected)
    else:
        assert found == expected


@pytest.mark.variations
@pytest.mark.parametrize("name, k", CASES)
def test_hooks_logs_and_weights_are_those_of_plain_lightning(tmp_path: Path, name: str, k: int) -> None:
    results = []
    for wrap in (survive, plain):
        calls: list[Any] = []
        trainer = fit(PROGRAMS[name], tmp_path, k, wrap, [hook_recorder(calls)], logger=ListLogger(calls))
        if "Late" in name or name in ("Queues", "Shrinks"):  # the earlier batches of one step are computed again
            calls = [call for call in calls if call[0] != "on_before_backward"]
        results.append([[call[0] for call in calls], calls, outcome(trainer)])
    assert_same(*results, rtol=1e-3)


@pytest.mark.variations
@pytest.mark.parametrize("name, k", CASES)
def test_resumes_are_bitwise_identical(tmp_path: Path, name: str, k: int) -> None:
    expected = outcome(fit(PROGRAMS[name], tmp_path / "once", k))
    for step in (3, 7) if k == 3 else (7, 17):  # at the end of an epoch, and within one
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            fit(PROGRAMS[name], tmp_path / "stopped", k, extra=[Interrupts(step)])
    assert_same(outcome(fit(PROGRAMS[name], tmp_path / "stopped", k)), expected)


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=[] if "Adversarial" in n else [pytest.mark.full]) for n in HEALED]
)
def test_a_group_that_heals_and_replays_matches_one_process(tmp_path: Path, name: str) -> None:
    train = partial(fit, PROGRAMS[name], k=3, max_steps=8)
    expected = outcome(train(tmp_path / "alone"))
    with closing(InProcessHeal(3 if "Adversarial" in name else 4)) as heal:  # one step before the donor stops
        with heal.donating(), pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            train(tmp_path / "donor", extra=[Interrupts(5)])
        with heal.joining(replays=True):
            assert_same(outcome(train(tmp_path / "joiner")), expected)
    assert any('"replayed":1' in log.read_text() for log in tmp_path.glob("joiner/_outlast/events/*"))


@pytest.mark.full
def test_a_stateful_stream_is_not_read_again_from_its_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train = partial(fit, PROGRAMS["StreamsEndlessly"], tmp_path, 10, limit_val_batches=0)
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train(extra=[Interrupts(18)])
    rows, read = [], Rows.__getitem__
    monkeypatch.setattr(Rows, "__getitem__", lambda self, i: rows.append(i) or read(self, i))
    assert train().global_step == 20
    assert 20 <= len(rows) / 4 <= 100, "of 200 batches"


@pytest.mark.full
def test_a_run_that_ended_in_mid_epoch_is_extended_as_if_it_had_not(tmp_path: Path) -> None:
    train = partial(fit, PROGRAMS["EpochHooks"], k=2)
    first = outcome(train(tmp_path / "twice", max_steps=6))
    assert_same(outcome(train(tmp_path / "twice", max_steps=6)), first)
    assert_same(outcome(train(tmp_path / "twice", max_steps=11)), outcome(train(tmp_path / "once", max_steps=11)))


@pytest.mark.full
def test_a_restarted_leader_writes_the_last_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train = partial(fit, Plain, tmp_path, 7, max_epochs=1, enable_checkpointing=True)
    written = Path(cast(Any, train(extra=[ModelCheckpoint()]).checkpoint_callback).best_model_path)
    written.unlink()  # as if the leader had died before writing it
    monkeypatch.setattr("outlast.lightning.leader.launch_context", LaunchContext(incarnation="launched"))
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    weights = train(extra=[ModelCheckpoint()]).lightning_module.state_dict()
    assert_same(dict(torch.load(written)["state_dict"]), dict(weights))


@pytest.mark.full
def test_a_reopened_run_has_the_new_patience(tmp_path: Path) -> None:
    def steps(patience: int, epochs: int) -> int:
        stopping = EarlyStopping("val", min_delta=100, patience=patience)
        return fit(Plain, tmp_path, 7, extra=[stopping], max_epochs=epochs).global_step

    assert [steps(1, 3), steps(3, 9)] == [2, 4]


@pytest.mark.full
def test_the_same_random_numbers_follow_a_finished_run_when_it_is_fitted_again(tmp_path: Path) -> None:
    first, second = ((fit(Plain, tmp_path, 7, max_epochs=1), torch.rand(()))[1] for _ in range(2))
    assert first == second


@pytest.mark.full
def test_a_recomputed_batch_has_its_effects_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Jumps(PROGRAMS["Collects"]):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            output = super().training_step(batch, batch_idx)
            return output and output | {"loss": output["loss"] * (1e9 if self.current_epoch == 2 else 1)}

    monkeypatch.setattr(gradients, "RETAINED_BYTES", 0)
    found = fit(Jumps, tmp_path, 3, partial(survive, check=True))
    assert_same(outcome(found), outcome(fit(Jumps, tmp_path, 3, plain)), rtol=1e-3)


def test_shared_batches_have_a_hooks_edits_of_a_mapping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Edits(Plain):
        def loader(self) -> Any:  # transformers' collators return a UserDict
            return DataLoader(Rows(), 4, collate_fn=lambda rows: UserDict(enumerate(default_collate(rows))))

        def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
            batch[1] = -batch[1]

    expected = outcome(fit(Edits, tmp_path, 3, plain, max_epochs=2))
    monkeypatch.setattr("outlast.lightning.session.launch_context", LaunchContext(incarnation="launched"))
    assert_same(outcome(fit(Edits, tmp_path, 3, max_epochs=2)), expected, rtol=1e-3)


@pytest.mark.full
@pytest.mark.parametrize("sequential", [None, True])
def test_a_step_that_is_computed_again_with_changed_weights_warns(tmp_path: Path, capsys, sequential) -> None:
    fit(PROGRAMS["Shrinks"], tmp_path, 3, partial(survive, sequential=sequential))
    assert capsys.readouterr().out.count("head.weight changed between the batches of step 5") == (not sequential)


@pytest.mark.full
@pytest.mark.parametrize(("options", "count"), [({}, 1), ({"seed": 7}, 0)])
def test_a_new_run_says_that_it_ignores_the_seed_of_torch(tmp_path: Path, capsys, monkeypatch, options, count) -> None:
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)  # seed_everything in another test leaves it behind
    fit(lambda: torch.manual_seed(7) and Plain(), tmp_path, 3, partial(survive, **options), max_steps=1)
    assert capsys.readouterr().out.count("pass seed=7") == count


@pytest.mark.full
def test_each_trial_of_a_sweep_has_its_own_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    trials = [(1.0, {}), (0.5, {}), (1.0, {"gradient_clip_val": 0.1}), (1.0, {"max_steps": 2}), (0.5, {})]
    for weight, settings in trials:
        train = partial(fit, partial(Plain, weight), None, 2, max_epochs=1, **settings)
        found, expected = (train(wrap=wrap).lightning_module.state_dict() for wrap in (survive, plain))
        assert_same(found, expected, rtol=1e-4)
    assert len([*tmp_path.glob("_outlast*")]) == 4


def test_an_explicit_directory_rejects_another_experiment(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fit(Plain, tmp_path, 2, max_steps=1)
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(partial(Plain, 0.5), tmp_path, 2, max_steps=1)
    assert "weight" in capsys.readouterr().err


@pytest.mark.full
def test_a_list_that_cannot_be_restored_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    class Keeps(Plain):
        def on_train_batch_end(self, *_: Any) -> None:
            self.handles = [*getattr(self, "handles", ()), object()]

    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        fit(Keeps, tmp_path, 1, extra=[Interrupts(2)])
    assert "warning: module.handles has changed" in capsys.readouterr().out
    fit(Keeps, tmp_path, 1)
    assert "warning: module.handles had changed before the restart" in capsys.readouterr().out


@pytest.mark.full
def test_a_run_with_model_pruning_is_not_resumed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        fit(Plain, tmp_path, 1, extra=[ModelPruning("l1_unstructured", amount=0.2), Interrupts(2)])
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(Plain, tmp_path, 1, extra=[ModelPruning("l1_unstructured", amount=0.2)])
    assert "ModelPruning keeps state" in capsys.readouterr().err


@pytest.mark.full
def test_a_skipped_step_shows_zeros_to_hooks_and_clipping(tmp_path: Path) -> None:
    class Overflows(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return super().training_step(batch, batch_idx) * (torch.inf if batch_idx == 1 else 1)

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            self.log("norm", self.head.weight.grad.norm())

    train = partial(fit, Overflows, tmp_path, 1, gradient_clip_val=0.1, gradient_clip_algorithm="value")
    found, expected = outcome(train(max_steps=2)), train(plain, max_steps=1).lightning_module.state_dict()
    assert found["norm"] == 0
    assert_same({name: found[name] for name in expected}, expected, rtol=1e-4)


def test_a_module_without_an_optimizer_is_fitted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Untrained(Plain):
        def configure_optimizers(self) -> None:
            return None

    found = outcome(fit(Untrained, tmp_path, 1, max_steps=2))
    assert "`max_steps=2` reached" in caplog.text
    assert_same(found, outcome(fit(Untrained, tmp_path, 1, plain, max_steps=2)))


@pytest.mark.full
@pytest.mark.parametrize("growth", [0, 1], ids=["per batch", "stateful"])
def test_a_loaders_custom_iter_takes_effect(tmp_path: Path, growth: int) -> None:
    class Loader(DataLoader[Any]):
        def __iter__(self) -> Any:
            return ([x / (2 + growth * i), *rest] for i, (x, *rest) in enumerate(super().__iter__()))

    class Scaled(Plain):
        def loader(self) -> Any:
            return Loader(Rows(), 4)

    assert_same(outcome(fit(Scaled, tmp_path, 1, max_steps=9)), outcome(fit(Scaled, tmp_path, 1, plain, max_steps=9)))


def test_a_group_warns_until_the_leader_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_context, "incarnation", "launched")
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    leading = LeaderRole(Mock(loggers=[]))
    with pytest.warns(UserWarning) as caught, leading.during_fit():
        rank_zero_warn("before")
        leading.update(Mock(is_leader=False, is_leader_group=False))
        rank_zero_warn("after")
    assert [str(warning.message) for warning in caught] == ["before"]


def test_the_first_leader_writes_the_config_of_lightning_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launch_context, "incarnation", "launched")
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    parser = Mock(save=lambda config, path, **_: Path(path).write_text(config))
    callback = SaveConfigCallback(parser, cast(Any, "seed: 1"))
    trainer: Any = survive(L.Trainer(default_root_dir=tmp_path, accelerator="cpu", logger=False, callbacks=[callback]))
    with trainer.fit_loop.leader_role.during_fit():
        callback.setup(trainer, Plain(), "fit")
        assert not (tmp_path / "config.yaml").exists()
        trainer.fit_loop.leader_role.update(Mock(is_leader=True))
    assert (tmp_path / "config.yaml").read_text() == "seed: 1"


@pytest.mark.full
def test_workers_see_each_epochs_dataset_and_end_with_fit(tmp_path: Path) -> None:
    weights, threads = [], set(threading.enumerate())
    for wrap in (survive, plain):
        torch.manual_seed(0)
        module = PROGRAMS["EpochHooks"]()
        trainer = L.Trainer(default_root_dir=tmp_path, max_epochs=3, accelerator="cpu", enable_progress_bar=False)
        wrap(trainer).fit(module, DataLoader(Rows(), 4, num_workers=1))
        weights.append(module.state_dict())
        if wrap is survive:
            assert not multiprocessing.active_children()
            assert {t.name for t in set(threading.enumerate()) - threads} <= {"QueueFeederThread"}
    assert_same(*weights, rtol=1e-4)


def launch(directory: Path, name: str, k: int) -> None:
    """Train a program on two groups, of which one is killed."""
    words = ["launch", str(SUPPORT / "lightning_programs.py"), "--groups=2", "--run-dir=run"]
    words += ["--fault_tolerance.min_replica_size=2", "--fault_tolerance.detection=0.2", "--", name, str(k)]
    run = {"words": words, "env": {"MOMENTS": f"0:{8 if k == 3 else 17}:reduced", "STRUCK": "."}}
    jobs = {"modules": ["outlast.lightning", "lightning"], "runs": {"groups": run}}
    subprocess.run([sys.executable, SUPPORT / "preloaded.py", directory, json.dumps(jobs)], check=True, timeout=300)


@pytest.mark.variations
@pytest.mark.parametrize("name, k", [*((name, 3) for name in PROGRAMS), ("Teacher", 1), ("Counts", 1)])
def test_groups_with_a_kill_match_one_process(tmp_path: Path, name: str, k: int) -> None:
    launch(tmp_path, name, k)
    output = (tmp_path / "groups/out.txt").read_text()
    assert (tmp_path / "groups/code").read_text() == "0" and "Traceback" not in output, output
    assert [*(tmp_path / "groups").glob("*:reduced")], "a group was killed"
    assert_same(torch.load(tmp_path / "groups/outcome.pt"), outcome(fit(PROGRAMS[name], tmp_path / "alone", k)))


@pytest.mark.full
def test_groups_reject_a_step_that_reads_the_list_it_fills(tmp_path: Path) -> None:
    launch(tmp_path, "Baseline", 3)
    assert (tmp_path / "groups/code").read_text() == str(EXIT_REFUSED)
    assert "training_step depends on module.losses" in (tmp_path / "groups/out.txt").read_text()
