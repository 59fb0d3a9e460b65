"""`survive(trainer).fit` matches plain Lightning, and resumes and heals are bitwise identical."""

import multiprocessing
import threading
from functools import partial
from pathlib import Path
from typing import Any, cast

import lightning as L
import pytest
import torch
from cases import in_full
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, ModelPruning
from lightning.pytorch.utilities import rank_zero_only
from lightning_programs import PROGRAMS, Interrupts, Plain, Rows, fit, outcome
from torch.utils.data import DataLoader

from outlast.config.context.launch_context import LaunchContext
from outlast.config.context.rank_plan import RankPlan
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.lightning import survive
from outlast.programs.api.state import gradients
from tests.system.lightning.test_parity import assert_same, launch, plain

pytestmark = pytest.mark.filterwarnings("ignore")


def test_a_stateful_stream_is_not_read_again_from_its_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train = partial(fit, PROGRAMS["StreamsEndlessly"], tmp_path, 10, limit_val_batches=0)
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train(extra=[Interrupts(18)])
    rows, read = [], Rows.__getitem__
    monkeypatch.setattr(Rows, "__getitem__", lambda self, i: rows.append(i) or read(self, i))
    assert train().global_step == 20
    assert 20 <= len(rows) / 4 <= 100, "of 200 batches"


def test_a_run_that_ended_in_mid_epoch_is_extended_as_if_it_had_not(tmp_path: Path) -> None:
    train = partial(fit, PROGRAMS["EpochHooks"], k=2)
    first = outcome(train(tmp_path / "twice", max_steps=6))
    assert_same(outcome(train(tmp_path / "twice", max_steps=6)), first)
    assert_same(outcome(train(tmp_path / "twice", max_steps=11)), outcome(train(tmp_path / "once", max_steps=11)))


def test_a_restarted_leader_writes_the_last_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train = partial(fit, Plain, tmp_path, 7, max_epochs=1, enable_checkpointing=True)
    written = Path(cast(Any, train(extra=[ModelCheckpoint()]).checkpoint_callback).best_model_path)
    written.unlink()  # as if the leader had died before writing it
    monkeypatch.setattr("outlast.lightning.logs.leader.launch_context", LaunchContext(RankPlan(incarnation="launched")))
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    weights = train(extra=[ModelCheckpoint()]).lightning_module.state_dict()
    assert_same(dict(torch.load(written)["state_dict"]), dict(weights))


def test_a_reopened_run_has_the_new_patience(tmp_path: Path) -> None:
    def steps(patience: int, epochs: int) -> int:
        stopping = EarlyStopping("val", min_delta=100, patience=patience)
        return fit(Plain, tmp_path, 7, extra=[stopping], max_epochs=epochs).global_step

    assert [steps(1, 3), steps(3, 9)] == [2, 4]


def test_the_same_random_numbers_follow_a_finished_run_when_it_is_fitted_again(tmp_path: Path) -> None:
    first, second = ((fit(Plain, tmp_path, 7, max_epochs=1), torch.rand(()))[1] for _ in range(2))
    assert first == second


def test_a_recomputed_batch_has_its_effects_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Jumps(PROGRAMS["Collects"]):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            output = super().training_step(batch, batch_idx)
            return output and output | {"loss": output["loss"] * (1e9 if self.current_epoch == 2 else 1)}

    monkeypatch.setattr(gradients, "RETAINED_BYTES", 0)
    found = fit(Jumps, tmp_path, 3, partial(survive, check=True))
    assert_same(outcome(found), outcome(fit(Jumps, tmp_path, 3, plain)), rtol=1e-3)


@pytest.mark.parametrize("sequential", [None, *in_full(True)])
def test_a_step_that_is_computed_again_with_changed_weights_warns(tmp_path: Path, capsys, sequential) -> None:
    fit(PROGRAMS["Shrinks"], tmp_path, 3, partial(survive, sequential=sequential))
    assert capsys.readouterr().out.count("head.weight changed between the batches of step 5") == (not sequential)


@pytest.mark.parametrize(("options", "count"), [({}, 1), *in_full(({"seed": 7}, 0))])
def test_a_new_run_says_that_it_ignores_the_seed_of_torch(tmp_path: Path, capsys, monkeypatch, options, count) -> None:
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)  # seed_everything in another test leaves it behind
    fit(lambda: torch.manual_seed(7) and Plain(), tmp_path, 3, partial(survive, **options), max_steps=1)
    assert capsys.readouterr().out.count("call seed_everything(7)") == count


def test_each_trial_of_a_sweep_has_its_own_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    trials = [(1.0, {}), (0.5, {}), (1.0, {"gradient_clip_val": 0.1}), (1.0, {"max_steps": 2}), (0.5, {})]
    for weight, settings in trials:
        train = partial(fit, partial(Plain, weight), None, 2, max_epochs=1, **settings)
        found, expected = (train(wrap=wrap).lightning_module.state_dict() for wrap in (survive, plain))
        assert_same(found, expected, rtol=1e-4)
    assert len([*tmp_path.glob("_outlast*")]) == 4


def test_a_list_that_cannot_be_restored_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    class Keeps(Plain):
        def on_train_batch_end(self, *_: Any) -> None:
            vars(self).setdefault("handles", []).append(object())

    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(Keeps, tmp_path, 1, extra=[Interrupts(2)])
    assert "can't be stored: module.handles" in capsys.readouterr().err
    fit(Keeps, tmp_path, 1, wrap=partial(survive, allow_change=["lost_values"]))
    assert "module.handles couldn't be stored, and starts afresh" in capsys.readouterr().out


def test_a_run_with_model_pruning_is_not_resumed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        fit(Plain, tmp_path, 1, extra=[ModelPruning("l1_unstructured", amount=0.2), Interrupts(2)])
    with pytest.raises(SystemExit, match=str(EXIT_REFUSED)):
        fit(Plain, tmp_path, 1, extra=[ModelPruning("l1_unstructured", amount=0.2)])
    assert "ModelPruning keeps state" in capsys.readouterr().err


def test_a_gradient_that_isnt_finite_reaches_hooks_and_clipping_but_not_the_optimizer(tmp_path: Path) -> None:
    class Overflows(Plain):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return super().training_step(batch, batch_idx) * (torch.inf if batch_idx == 1 else 1)

        def on_before_optimizer_step(self, optimizer: Any) -> None:
            self.log("norm", self.head.weight.grad.norm())

    train = partial(fit, Overflows, tmp_path, 1, gradient_clip_val=0.1, gradient_clip_algorithm="value")
    found, expected = outcome(train(max_steps=2)), train(plain, max_steps=1).lightning_module.state_dict()
    assert not found["norm"].isfinite()
    assert_same({name: found[name] for name in expected}, expected, rtol=1e-4)


@pytest.mark.parametrize("growth", [pytest.param(0, id="per batch"), *in_full(pytest.param(1, id="stateful"))])
def test_a_loaders_custom_iter_takes_effect(tmp_path: Path, growth: int) -> None:
    class Loader(DataLoader[Any]):
        def __iter__(self) -> Any:
            return ([x / (2 + growth * i), *rest] for i, (x, *rest) in enumerate(super().__iter__()))

    class Scaled(Plain):
        def loader(self) -> Any:
            return Loader(Rows(), 4)

    assert_same(outcome(fit(Scaled, tmp_path, 1, max_steps=9)), outcome(fit(Scaled, tmp_path, 1, plain, max_steps=9)))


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


def test_groups_reject_a_step_that_reads_the_list_it_fills(tmp_path: Path) -> None:
    launch(tmp_path, "Baseline", 3)
    assert (tmp_path / "groups/code").read_text() == str(EXIT_REFUSED)
    assert "training_step depends on module.losses" in (tmp_path / "groups/out.txt").read_text()
