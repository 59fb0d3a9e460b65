"""`survive(Trainer)` computes and logs what the plain Trainer does, and restarts are bitwise identical."""

import json
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from accelerate import Accelerator
from cases import by_check
from hf_programs import (
    PROGRAMS,
    SHORT_EPOCHS,
    Recorder,
    Regressor,
    Stream,
    Trainer,
    grpo,
    make,
    on,
    points,
    terminate,
)
from shown_evaluations import shown_evaluations

import outlast
from outlast.errors import EXIT_REFUSED, EXIT_STOPPED
from outlast.hf import survive
from outlast.hf.batches.step_loader import HAS_SHORT_STEPS
from outlast.hf.state import LogHistory

MAIN_PROGRAMS = ("tokens", "custom step", "hooks", "optimizer modes", "stream", "batch norm", "loss scaling")


def trained(name: str, directory: Path, *callbacks: Any, plain: bool = False) -> tuple[Any, list[dict[str, Any]]]:
    """Train a program, and return its trainer and the events that a callback saw."""
    trainer, recorder = (PROGRAMS | SHORT_EPOCHS)[name](directory), Recorder()
    for callback in (recorder, *callbacks):
        trainer.add_callback(callback)
    (trainer if plain else survive(trainer)).train()
    return trainer, recorder.events


def assert_weights(found: Any, expected: Any, tolerance: float = 1e-5) -> None:
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict(), rtol=tolerance, atol=tolerance)


def exit_code(trainer: Any, **kwargs: Any) -> Any:
    with pytest.raises(SystemExit) as stopped:
        trainer.train(**kwargs)
    return stopped.value.code


@pytest.mark.parametrize("name", by_check(["tokens"], release=MAIN_PROGRAMS, full=PROGRAMS))
def test_training_matches_the_plain_trainer_and_restarts_are_bitwise_identical(name: str, tmp_path: Path) -> None:
    plain, expected = trained(name, tmp_path / "plain", plain=True)
    uninterrupted, events = trained(name, tmp_path / "uninterrupted")
    assert [event["event"] for event in events] == [event["event"] for event in expected]
    for event, wanted in zip(events, expected, strict=True):
        assert event == {k: pytest.approx(v, rel=1e-4) if isinstance(v, float) else v for k, v in wanted.items()}
    assert_weights(uninterrupted, plain)
    assert getattr(uninterrupted, "calls", None) == getattr(plain, "calls", None)

    for step in (3, 4):  # at an epoch's end, and within one
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            trained(name, tmp_path / "resumed", terminate(step))
    for _ in range(2):  # the second call finds the run finished
        resumed, seen = trained(name, tmp_path / "resumed")
        assert_weights(resumed, uninterrupted, 0.0)
        assert seen[:-2] == events[:-2] and seen[-2]["train_loss"] == events[-2]["train_loss"]


def test_a_backward_pass_at_the_end_of_a_step_reaches_the_next_update(tmp_path: Path) -> None:
    def train(directory: str, *callbacks: Any, wrap: Any = survive) -> Any:
        penalty = on("on_step_end", lambda model, **_: (model.head.weight - 3).square().sum().backward())
        trainer = make(tmp_path / directory, callbacks=[penalty, *callbacks], num_train_epochs=2)
        wrap(trainer).train()
        return trainer

    uninterrupted = train("uninterrupted")
    assert_weights(uninterrupted, train("plain", wrap=lambda trainer: trainer))
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train("resumed", terminate(2))
    assert_weights(train("resumed"), uninterrupted, 0.0)


@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_the_dashboard_has_the_trainers_evaluations(strategy: str, tmp_path: Path) -> None:
    schedule: dict[str, Any] = {"eval_strategy": strategy, "save_strategy": strategy, "eval_steps": 2, "save_steps": 2}
    trainer = survive(make(tmp_path, **schedule, metric_for_best_model="loss", greater_is_better=True))
    trainer.train()
    shown, state = shown_evaluations(tmp_path), trainer.state
    logged = [(entry["step"], entry["eval_loss"]) for entry in state.log_history if "eval_loss" in entry]
    assert shown.curve(shown.loss_name, state.global_step) == logged
    best = {"name": "eval_loss", "step": state.best_global_step, "value": state.best_metric}
    assert shown.best(state.global_step) == best


def test_training_stops_at_an_empty_epoch(tmp_path: Path) -> None:
    class Once(Stream):
        def __iter__(self) -> Any:
            return iter([] if self.epoch else self.rows)

    options = {"max_steps": 5, "accelerator_config": {"dispatch_batches": False}}  # the dispatcher would raise
    plain, wrapped = (make(tmp_path / name, data=Once(points()), **options) for name in ("plain", "wrapped"))
    assert survive(wrapped).train().global_step == plain.train().global_step == 2 + HAS_SHORT_STEPS
    assert_weights(wrapped, plain)


@pytest.mark.skipif(HAS_SHORT_STEPS, reason="transformers makes a step with those batches")
def test_a_stream_that_is_shorter_than_a_step_is_rejected(tmp_path: Path, capfd: Any) -> None:
    assert exit_code(survive(make(tmp_path, data=Stream(points(4)), max_steps=5))) == EXIT_REFUSED
    assert "ends after 2 batches in epoch 0: expected at least the 3" in capfd.readouterr().err


def test_the_loss_scale_overflows_in_some_steps(tmp_path: Path) -> None:
    history = trained("loss scaling", tmp_path)[0].state.log_history[:-1]
    assert 1 < sum(not math.isfinite(line["grad_norm"]) for line in history) < len(history) - 1


def test_a_sample_order_that_differs_from_the_plain_trainers_is_announced(tmp_path: Path, capfd: Any) -> None:
    survive(make(tmp_path / "trainer", max_steps=1)).train()
    survive(grpo(tmp_path / "in order", max_steps=1, shuffle_dataset=False)).train()
    assert "sample order" not in capfd.readouterr().out
    survive(grpo(tmp_path / "shuffled", max_steps=1)).train()
    assert capfd.readouterr().out.count("RepeatSampler is seeded for each epoch") == 1


def test_a_step_captures_only_its_own_log_entries_and_a_checkpoint_all_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("outlast.hf.state.time", SimpleNamespace(time=lambda: 0.0))

    def history(source: str) -> tuple[list[Any], LogHistory]:
        entries = [{"step": step, "source": source} for step in (*range(1000), 999)]
        state = SimpleNamespace(log_history=entries, global_step=999, best_model_checkpoint=source)
        args = SimpleNamespace(restore_callback_states_from_checkpoint=True, output_dir="out")
        handler = SimpleNamespace(callbacks=[])
        return entries, LogHistory(SimpleNamespace(state=state, args=args, callback_handler=handler), [], False)

    (entries, donor), (replayed, replayer) = history("donor"), history("replayer")
    entries[0]["edited"] = True
    summary, committed = donor.summary(), json.dumps(entries)
    entries.append({"step": 1000})
    assert len(json.dumps(summary | {"working directory": ""})) < 300
    assert donor.expand(summary) == {
        "may disagree": False,
        "log_history": committed,
        "runtime_s": 0.0,
        "best_model_checkpoint": "donor",
        "working directory": str(Path.cwd()),
        "saved_step": 0,
        "callback arguments": {},
    }
    replayer.load_state_dict(summary)
    assert [entry["source"] for entry in replayed] == ["replayer"] * 999 + ["donor"] * 2
    replayer.load_state_dict(donor.state_dict())
    assert replayer.state_dict() == donor.state_dict()


def test_clipping_inside_training_step_warns(tmp_path: Path, capfd: Any) -> None:
    class Clipping(Trainer):
        def training_step(self, model: Any, *args: Any, **kwargs: Any) -> Any:
            loss = super().training_step(model, *args, **kwargs)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            return loss

    survive(make(tmp_path, cls=Clipping, max_steps=2)).train()
    assert capfd.readouterr().out.count("Clipping.training_step changes gradients after backward") == 1


def test_a_gradient_that_a_callback_repairs_is_applied(tmp_path: Path) -> None:
    def repair(model: Any, **_: Any) -> None:
        for p in model.parameters():
            p.grad.nan_to_num_(nan=1.0)

    def build(name: str) -> Any:
        trainer = make(tmp_path / name, max_steps=3)
        next(trainer.model.parameters()).register_hook(lambda grad: grad * math.nan)
        trainer.add_callback(on("on_pre_optimizer_step", repair))
        return trainer

    (plain := build("plain")).train()
    (found := survive(build("found"), exact=False)).train()
    assert_weights(found, plain)


def test_a_trainer_that_changes_its_batches_while_it_counts_them_is_rejected(tmp_path: Path, capfd: Any) -> None:
    class Doubling(Trainer):
        def get_batch_samples(self, *args: Any) -> Any:
            batches, count = super().get_batch_samples(*args)
            return [{name: t * factor for name, t in batch.items()} for batch in batches], count

    factor = 2
    assert exit_code(survive(make(tmp_path / "changes", cls=Doubling, max_steps=2))) == EXIT_REFUSED
    assert "get_batch_samples changes the batches" in capfd.readouterr().err
    factor = 1
    survive(make(tmp_path / "copies", cls=Doubling, max_steps=2)).train()


def test_an_accelerator_that_accumulates_trains_as_plain_pytorch(tmp_path: Path, capfd: Any) -> None:
    def program() -> tuple[Any, Any, Any]:
        torch.manual_seed(0)
        optimizer = torch.optim.SGD((model := Regressor()).parameters(), 0.1)
        return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

    rows, (plain, optimizer, scheduler) = points(9), program()
    for first in range(0, 9, 3):
        (sum(plain(**row)["loss"] for row in rows[first : first + 3]) / 3).backward()  # pyright: ignore
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

    accelerator = Accelerator(gradient_accumulation_steps=4, cpu=True)
    model, optimizer, scheduler = accelerator.prepare(*program())
    objects = (model, optimizer, scheduler)
    with (
        pytest.raises(SystemExit) as rejection,
        outlast.run(str(tmp_path / "other"), *objects, steps=3, microbatches=3),
    ):
        pass
    assert rejection.value.code == EXIT_REFUSED
    assert "gradient_accumulation_steps=4, but the optimizer steps after microbatches=3" in capfd.readouterr().err

    with outlast.run(str(tmp_path / "run"), *objects, steps=3, microbatches=3, allow_change=["parity"]) as run:
        for step in run:
            for unit in step:
                with accelerator.accumulate(model):
                    loss = model(**rows[unit.number])["loss"]
                    accelerator.backward(loss)
                unit.count(loss, 1)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert accelerator.gradient_accumulation_steps == 4
    assert capfd.readouterr().out.count("gradient_accumulation_steps=4") == 1
