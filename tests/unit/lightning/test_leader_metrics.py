"""A process that lacks a monitored metric doesn't train on without the main process, and no other one restarts."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping

from outlast.errors import StorageError, UserError
from outlast.hf.main_metrics import MainMetrics
from outlast.lightning.logs.leader import LeaderRole
from outlast.programs.api.steps.leader_metrics import LeaderMetrics


def run_without_leader(is_replay: bool = False) -> Any:
    coordinator = SimpleNamespace(result_of_leader=lambda *_: None)
    engine = SimpleNamespace(sync=SimpleNamespace(is_synchronous=True), coordinator=coordinator, is_replay=is_replay)
    loop: Any = SimpleNamespace(engine=engine)
    sequence: Any = SimpleNamespace(current=SimpleNamespace(_count_call=lambda _: 1), is_stopping=False)
    return SimpleNamespace(leader_metrics=LeaderMetrics(loop, sequence), is_leader=False)


class Model(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))

    def training_step(self, batch: Any) -> torch.Tensor:
        self.log("loss", 1.0, on_epoch=True)
        return self.weight.sum()

    def validation_step(self, batch: Any, index: int, dataloader_idx: int) -> None:
        self.log("accuracy", 1.0, batch_size=1)

    def on_train_epoch_end(self) -> None:
        self.log("summary", 1.0)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.1)


def fit(monitor: str, run: Any) -> None:
    options: dict[str, Any] = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    callback = EarlyStopping(monitor, strict=False)
    trainer = L.Trainer(accelerator="cpu", max_epochs=2, num_sanity_val_steps=0, callbacks=[callback], **options)
    trainer.callback_metrics["restored"] = torch.ones(())
    loop, role = trainer.fit_loop.epoch_loop.val_loop, LeaderRole(trainer)
    validate, trainer._logger_connector.reset_metrics = loop.run, lambda: None

    def validate_and_share() -> Any:
        with role.sharing_metrics(run):
            return validate()

    loop.run = validate_and_share
    loader = torch.utils.data.DataLoader(torch.ones(1))
    trainer.fit(Model(), loader, [loader, loader])


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("monitor", ["loss", "loss_epoch", "summary", "step", "accuracy/dataloader_idx_1"])
def test_a_metric_that_every_process_logs_needs_no_leader(monitor: str) -> None:
    fit(monitor, run_without_leader())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("is_replay", "error", "text"), [(False, StorageError, "restarts"), (True, UserError, "replay has no main process")]
)
def test_an_earlier_validations_metric_is_not_used(is_replay: bool, error: type[Exception], text: str) -> None:
    with pytest.raises(error, match=f"restored.*{text}"):
        fit("restored", run_without_leader(is_replay))


@pytest.mark.parametrize("name", ["eval_score", "eval_other"])
def test_transformers_restarts_only_if_the_whole_evaluation_lacks_the_metric(name: str) -> None:
    def evaluate() -> dict[str, float]:
        metrics.complete("on_evaluate", {})
        return {name: 1.0}

    args, state = SimpleNamespace(metric_for_best_model="score"), SimpleNamespace(log_history=[])
    trainer = SimpleNamespace(args=args, state=state, evaluate=evaluate)
    metrics = MainMetrics(trainer, run_without_leader(), is_semi_sync=False)
    with metrics.scheduled():
        if name == "eval_score":
            assert trainer.evaluate() == {name: 1.0}
        else:
            with pytest.raises(StorageError, match="eval_score"):
                trainer.evaluate()


@pytest.mark.parametrize(("reply", "restarts"), [(None, True), (b"", False)], ids=["lost", "leader_does_not_evaluate"])
def test_a_follower_that_may_have_other_weights_restarts_only_if_the_leader_is_lost(
    reply: bytes | None, restarts: bool
) -> None:
    metrics = run_without_leader().leader_metrics
    metrics._loop.engine.coordinator.result_of_leader = lambda *_: reply
    metrics._loop.tracker = SimpleNamespace(main=SimpleNamespace(names=lambda: ["Average.mean"]))
    metrics.compare_weights("own")
    with pytest.raises(StorageError, match="weights that only it") if restarts else nullcontext():
        assert metrics.missing("validation", {"loss": 1.0}, ()) == {}
