"""`survive(Trainer)` computes and logs what the plain Trainer does, and restarts are bitwise identical."""

import multiprocessing
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
import transformers
from cases import by_check, in_full
from forked import EXACT, FRAMEWORKS
from forked import outlast as command
from hf_programs import (
    PROGRAMS,
    SHORT_EPOCHS,
    CustomLossTrainer,
    Shifting,
    SizedStream,
    Stream,
    Trainer,
    bert,
    flag,
    gpt2,
    grpo,
    make,
    on,
    points,
    terminate,
    texts,
)
from paths import PROGRAMS_DIR
from transformers import TrainerCallback
from transformers.trainer_callback import ExportableState
from transformers.trainer_pt_utils import LayerWiseDummyOptimizer

from outlast.config import Settings
from outlast.config.context.launch_context import launch_context
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.hf import survive
from outlast.launch.rank.unmodified.trainer_hooks import TrainerHooks
from outlast.utils.batch_multiplier import BATCH_MULTIPLIER, DATA_PARALLEL
from tests.system.hf.test_parity import MAIN_PROGRAMS, assert_weights, exit_code, trained


def untimed(line: dict[str, Any]) -> dict[str, Any]:
    return {k: v for k, v in line.items() if not k.endswith(("runtime", "per_second"))}


@pytest.mark.parametrize("name", by_check(["leftover"], full=SHORT_EPOCHS))
def test_the_last_batches_of_a_short_epoch_count_as_in_the_plain_trainer(name: str, tmp_path: Path) -> None:
    def progress(events: list[dict[str, Any]]) -> list[tuple[Any, ...]]:
        """Omit the events of single batches, which the leftover ones don't get."""
        kept = [event for event in events if event["event"] not in ("on_step_begin", "on_substep_end")]
        return [(event["event"], event["global_step"], event["epoch"]) for event in kept]

    plain, expected = trained(name, tmp_path / "plain", plain=True)
    uninterrupted, events = trained(name, tmp_path / "uninterrupted")
    assert progress(events) == progress(expected)
    assert_weights(uninterrupted, plain)
    for line, wanted in zip(uninterrupted.state.log_history[:-1], plain.state.log_history[:-1], strict=True):
        assert untimed(line) == pytest.approx(untimed(wanted), rel=1e-4)

    for step in (2, 3):  # with a leftover, and just after it
        with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
            trained(name, tmp_path / "resumed", terminate(step))
    for _ in range(2):
        assert_weights(trained(name, tmp_path / "resumed")[0], uninterrupted, 0.0)


@pytest.mark.parametrize("ignores_skip", [False, *in_full(True)])
@pytest.mark.parametrize(
    ("data", "step"),
    [(Stream(points(24)), 2), *in_full((Stream(points()), 2), (Stream(points()), 5), (SizedStream(points()), 4))],
)
def test_a_stream_continues_from_a_transformers_checkpoint_as_in_the_plain_trainer(
    data: Any, step: int, ignores_skip: bool, tmp_path: Path
) -> None:
    options = {"data": data, "max_steps": 8, "ignore_data_skip": ignores_skip}
    make(tmp_path / "first", **options, save_strategy="steps", save_steps=step).train()
    plain, wrapped = make(tmp_path / "plain", **options), survive(make(tmp_path / "wrapped", **options))
    for trainer in (plain, wrapped):
        trainer.train(resume_from_checkpoint=str(tmp_path / f"first/checkpoint-{step}"))
    assert_weights(wrapped, plain)
    assert wrapped.state.global_step == plain.state.global_step


@pytest.mark.parametrize("step", [3, 4], ids=["after an epoch", "within an epoch"])
def test_the_plain_trainer_continues_from_a_checkpoint_written_under_outlast(step: int, tmp_path: Path) -> None:
    survive(make(tmp_path / "first", save_strategy="steps", save_steps=step)).train()
    plain, continued = make(tmp_path / "plain"), make(tmp_path / "continued")
    plain.train()
    continued.train(resume_from_checkpoint=str(tmp_path / f"first/checkpoint-{step}"))
    assert_weights(continued, plain)
    assert continued.state.global_step == plain.state.global_step


def test_data_parallel_multiplies_the_accumulation_of_each_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setenv(DATA_PARALLEL, "3")
    plain, wrapped = make(tmp_path / "plain"), survive(make(tmp_path, gradient_accumulation_steps=1))
    assert [trainer.train().global_step for trainer in (plain, plain, wrapped, wrapped)] == [9] * 4
    assert_weights(wrapped, plain)
    assert "the global batch size is 6" in capfd.readouterr().out
    survive(make(tmp_path / "custom", gpt2, cls=CustomLossTrainer, max_steps=1)).train()
    assert capfd.readouterr().out.count("CustomLossTrainer.compute_loss is summed on each of 3 ranks") == 1


def test_a_stored_runs_batch_multiplier_warns_of_a_custom_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setenv(BATCH_MULTIPLIER, "3")
    survive(make(tmp_path, gpt2, cls=CustomLossTrainer, max_steps=1)).train()
    assert capfd.readouterr().out.count("transformers sums CustomLossTrainer.compute_loss over 9 microbatches") == 1


@pytest.mark.parametrize(
    "name",
    by_check(
        ["stream", "stateful stream", "batch norm stream"],
        full=[
            *MAIN_PROGRAMS,
            *SHORT_EPOCHS,
            "epoch stop",
            "stop in a step",
            "new group",
            "adaptive entropy",
            "fused loss scaling",
        ],
    ),
)
def test_a_healed_group_is_bitwise_identical(name: str, tmp_path: Path) -> None:
    alone, _ = trained(name, tmp_path / "alone")
    script, chaos = (PROGRAMS_DIR / "hf_program_on_groups.py"), "kill g0 at step 2"
    done = command(
        "launch",
        script,
        "--groups",
        "2",
        *EXACT,
        "--run-dir",
        "run",
        "--chaos",
        chaos,
        "--",
        name,
        cwd=tmp_path,
        server=FRAMEWORKS,
    )
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    weights, history = torch.load(tmp_path / "result.pt")
    torch.testing.assert_close(weights, alone.model.state_dict(), rtol=0, atol=0)
    assert [*map(untimed, history)] == [*map(untimed, alone.state.log_history)]


def test_a_mean_loss_that_transformers_sums_is_averaged_with_a_notice(tmp_path: Path, capfd: Any) -> None:
    rows = [{"input_ids": row["input_ids"], "labels": i % 2} for i, row in enumerate(texts())]
    one_batch = make(tmp_path / "plain", bert, rows, per_device_train_batch_size=6, gradient_accumulation_steps=1)
    summed, wrapped = make(tmp_path / "summed", bert, rows), survive(make(tmp_path / "wrapped", bert, rows))
    losses = [trainer.train().training_loss for trainer in (one_batch, summed, wrapped)]
    assert losses[1] > 2 * losses[0], "transformers has fixed it: remove outlast.hf.step.mean_loss"
    assert losses[2] == pytest.approx(losses[0], rel=1e-5)
    assert_weights(wrapped, one_batch)
    assert capfd.readouterr().out.count("returns a mean loss") == 1


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"max_grad_norm": 0.5}, "args.max_grad_norm"),
        ({"data": points(16)}, "len(train_dataset)"),
        ({"data": [*points()[:7], points()[0], *points()[8:]]}, "the dataset"),
    ],
)
def test_another_experiment_is_rejected(change: dict[str, Any], message: str, tmp_path: Path, capfd: Any) -> None:
    survive(make(tmp_path, max_steps=1)).train()
    assert exit_code(survive(make(tmp_path, max_steps=1, **change))) == EXIT_REFUSED
    assert message in capfd.readouterr().err


@pytest.mark.parametrize(("event", "step"), [("on_step_end", 3), ("on_step_end", 4), ("on_substep_end", 4)])
def test_an_explicit_resume_continues_a_run_that_a_callback_stopped(event: str, step: int, tmp_path: Path) -> None:
    (plain := make(tmp_path / "plain")).train()
    stopped = survive(make(tmp_path, callbacks=[flag("should_training_stop", event, step)]))
    assert stopped.train().global_step == step
    resumed = survive(make(tmp_path))
    assert resumed.train(resume_from_checkpoint=True).global_step == 9
    assert_weights(resumed, plain)


def test_a_new_host_makes_up_for_a_step_that_a_callback_abandoned(tmp_path: Path) -> None:
    (plain := make(tmp_path / "plain")).train()
    hosts = {"first": [flag("should_training_stop", "on_substep_end", 4)], "second": [], "third": []}
    for name, callbacks in hosts.items():
        launch_context.finished_dirs.clear()  # as in a new process
        trainer = survive(make(tmp_path / name, callbacks=callbacks), store=str(tmp_path / "store"))
        assert trainer.train(resume_from_checkpoint=name == "second").global_step == (4 if callbacks else 9)
    assert_weights(trainer, plain)


@pytest.mark.parametrize("restores", [True, *in_full(False)])
def test_a_callbacks_arguments_are_restored_as_by_transformers(restores: bool, tmp_path: Path) -> None:
    class Limit(TrainerCallback, ExportableState):
        def __init__(self, half: int) -> None:
            self.limit = 2 * half

        def state(self) -> dict[str, Any]:
            return {"args": {"half": self.limit // 2}, "attributes": {}}

        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            control.should_training_stop = state.global_step == self.limit or state.global_step == 1

    for name, wrap in {"plain": lambda trainer: trainer, "wrapped": survive}.items():
        wrap(make(tmp_path / name, callbacks=[Limit(1)], save_strategy="steps", save_steps=1)).train()
        resumed = wrap(make(tmp_path / name, callbacks=[Limit(2)], restore_callback_states_from_checkpoint=restores))
        assert resumed.train(resume_from_checkpoint=True).global_step == (2 if restores else 4)


def test_a_second_call_of_train_continues_training_and_also_resumes(tmp_path: Path) -> None:
    plain, wrapped = make(tmp_path / "plain", optim="adamw_torch"), survive(make(tmp_path, optim="adamw_torch"))
    for trainer in (plain, plain, wrapped, wrapped):
        trainer.train()
    assert_weights(wrapped, plain, 1e-4)
    again = survive(make(tmp_path, optim="adamw_torch", callbacks=[on("on_step_end", lambda **_: pytest.fail())]))
    again.train()
    again.train()
    assert_weights(again, wrapped, 0.0)


@pytest.mark.parametrize("calls", ["the bound method", "the class's method", "the launcher's hook"])
def test_a_train_that_was_assigned_to_the_object_runs_once_and_resumes(
    calls: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("outlast.launch.rank.unmodified.trainer_hooks.imports_outlast", lambda: False)
    monkeypatch.setattr(launch_context, "is_unmodified", False)
    entered = []

    def train(*callbacks: Any) -> Any:
        cls: Any = type("Wrapped", (Trainer,), {})
        if is_launched := calls == "the launcher's hook":
            cls.train = TrainerHooks(Settings(), {}, False, lambda _: None)._wrap(cls.train, "train", "outlast.hf")
        trainer = make(tmp_path / "resumed", cls=cls, callbacks=callbacks)
        bound = trainer.train  # Unsloth's trainers wrap it in their constructors

        def wrapper(*args: Any) -> Any:
            entered.append(True)
            return type(trainer).train(trainer, *args) if calls == "the class's method" else bound(*args)

        trainer.train = wrapper
        (trainer if is_launched else survive(trainer)).train()
        return trainer

    (plain := make(tmp_path / "plain")).train()
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train(terminate(4))
    assert_weights(train(), plain)
    assert len(entered) == 2


def test_a_copy_of_a_trainer_that_buffers_completions_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    monkeypatch.setattr("trl.trainer.grpo_trainer.GRPOTrainer.__module__", "UnslothGRPOTrainer")
    assert exit_code(survive(grpo(tmp_path, steps_per_generation=2))) == EXIT_REFUSED
    assert "a copy of TRL's trainer" in capfd.readouterr().err


def test_a_layerwise_optimizer_trains_unchecked_in_one_process_but_does_not_resume(tmp_path: Path, capfd: Any) -> None:
    def layerwise(directory: str, *callbacks: Any) -> Any:
        """Return a trainer with hooks like those of transformers, whose optimizers need other packages."""

        def hooks(model: Any) -> Any:
            optimizers = {p: torch.optim.Adam([p], 0.01) for p in model.parameters()}
            for p, optimizer in optimizers.items():
                p.register_post_accumulate_grad_hook(lambda _, o=optimizer: o.step() or o.zero_grad())
            return LayerWiseDummyOptimizer(optimizers, lr=0.01)

        options = {"optim": "galore_adamw_layerwise", "gradient_accumulation_steps": 1, "max_steps": 3}
        return make(tmp_path / directory, callbacks=callbacks, optimizer=hooks, **options)

    with pytest.raises(SystemExit):
        survive(layerwise("checked"))
    assert "updates the weights during backward" in capfd.readouterr().err
    (plain := layerwise("plain")).train()
    for _ in range(2):  # the second call finds the run finished
        (wrapped := survive(layerwise("wrapped"), check=False)).train()
        assert_weights(wrapped, plain, 0.0)
    assert exit_code(survive(layerwise("stopped", terminate(1)), check=False)) == EXIT_STOPPED
    assert exit_code(survive(layerwise("stopped"), check=False)) == EXIT_REFUSED
    assert "can't resume from step 1" in capfd.readouterr().err


def test_no_thread_or_worker_outlives_train(tmp_path: Path) -> None:
    threads, processes = {*threading.enumerate()}, {*multiprocessing.active_children()}
    trainer = survive(make(tmp_path, max_steps=2, dataloader_num_workers=1))
    trainer.train()
    assert {*threading.enumerate()} <= threads and {*multiprocessing.active_children()} <= processes


def test_data_that_a_restart_cannot_reproduce_is_rejected(tmp_path: Path, capfd: Any) -> None:
    def trainer(*callbacks: Any) -> Any:
        data = Shifting()
        shift = on("on_epoch_end", lambda **_: data.shifts.insert(0, 1))
        return survive(make(tmp_path, data=data, callbacks=[shift, *callbacks]), untracked=["dataset.shifts"])

    assert exit_code(trainer(terminate(4))) == EXIT_STOPPED
    assert exit_code(trainer()) == EXIT_REFUSED
    assert "the first batch of epoch 1 differs" in capfd.readouterr().err


def test_neftune_noise_is_the_same_after_a_restart(tmp_path: Path) -> None:
    uninterrupted, quiet = (
        survive(make(tmp_path / "a", gpt2, neftune_noise_alpha=5.0)),
        survive(make(tmp_path / "b", gpt2)),
    )
    assert uninterrupted.train().training_loss != quiet.train().training_loss
    assert exit_code(survive(make(tmp_path, gpt2, neftune_noise_alpha=5.0, callbacks=[terminate(4)]))) == EXIT_STOPPED
    (resumed := survive(make(tmp_path, gpt2, neftune_noise_alpha=5.0))).train()
    assert_weights(resumed, uninterrupted, 0.0)


def test_the_best_model_has_the_running_statistics_of_its_step(tmp_path: Path) -> None:
    def train(name: str, *callbacks: Any) -> Any:
        trainer = PROGRAMS["batch norm"](tmp_path / name)
        vars(trainer.args).update(load_best_model_at_end=True, save_strategy="epoch", metric_for_best_model="age")
        for callback in callbacks:
            trainer.add_callback(callback)
        trainer.compute_metrics = lambda _: {"age": trainer.state.epoch}  # the first epoch is the best
        (trainer if name == "plain" else survive(trainer)).train()
        assert trainer.state.best_global_step < trainer.state.global_step
        return trainer

    uninterrupted = train("uninterrupted")
    assert_weights(uninterrupted, train("plain"))
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train("resumed", terminate(4))
    assert_weights(train("resumed"), uninterrupted, 0.0)


def test_a_lost_best_checkpoint_is_written_at_the_end(tmp_path: Path) -> None:
    class LosesCheckpoint(transformers.TrainerCallback):
        def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            shutil.rmtree(state.best_model_checkpoint, ignore_errors=True)

    def best_weights(name: str) -> Any:
        trainer = PROGRAMS["batch norm"](tmp_path / name)
        vars(trainer.args).update(load_best_model_at_end=True, save_strategy="epoch", metric_for_best_model="age")
        trainer.compute_metrics = lambda _: {"age": trainer.state.epoch}
        if name == "lost":
            survive(trainer).add_callback(LosesCheckpoint())
        trainer.train()
        return safetensors.torch.load_file(Path(trainer.state.best_model_checkpoint, "model.safetensors"))

    torch.testing.assert_close(best_weights("lost"), best_weights("plain"))
