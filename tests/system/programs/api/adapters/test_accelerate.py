"""A loop that uses Accelerate trains as it does without outlast, and logs and saves once."""

import runpy

import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from accelerate.utils import ProjectConfiguration
from forked import FRAMEWORKS
from manual import page_text
from paths import ROOT
from runs import Shell
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from torch.utils.data import DataLoader

import outlast
from outlast.errors import UserError

EXAMPLE = ROOT / "examples" / "accelerate_loop"


@pytest.fixture(autouse=True)
def new_accelerator_state(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)


def test_the_example_has_the_weights_of_its_original_and_logs_each_step_once(tmp_path):
    (launched := tmp_path / "launched").mkdir()
    command = f"outlast launch {EXAMPLE / 'survives.py'} --data-parallel 1 --groups 2"
    shell = Shell(
        tmp_path / "output", f"{command} --page=off --fault_tolerance.min_replica_size=2", launched, server=FRAMEWORKS
    )
    plain = runpy.run_path(str(EXAMPLE / "plain.py"))
    assert shell.end() == 0 and "warning" not in shell.output(), shell.output()
    expected = {name: tensor.cpu() for name, tensor in plain["model"].state_dict().items()}
    torch.testing.assert_close(load_file(launched / "final" / "model.safetensors"), expected, atol=1e-4, rtol=1e-3)
    events = (event for file in launched.glob("logs/*/*") for event in LegacyEventFileLoader(str(file)).Load())
    assert sorted(event.step for event in events if event.summary.value) == [*range(1, plain["step"] + 1)]


def test_the_guide_shows_the_examples_loop():
    script = (EXAMPLE / "survives.py").read_text()
    loop = script[script.index("model, optimizer, loader =") : script.index("\naccelerator.save_state")]
    assert loop in page_text("huggingface")


def prepared(**options):
    """Return an Accelerator, and a model, an optimizer and a loader whose batches are the numbers from 0 to 4."""
    accelerator = Accelerator(cpu=True, **options)
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer, loader = torch.optim.SGD(model.parameters(), 0.01), DataLoader(torch.arange(5.0)[:, None])
    return accelerator, *accelerator.prepare(model, optimizer, loader)


def test_a_cache_is_indexed_as_in_the_guide_and_the_loader_is_cycled():
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=2)
    cache, seen = [*loader], []
    with outlast.run("run", model, optimizer, data=loader, steps=5, accelerator=accelerator) as run:
        for epoch in run.epochs():
            for i, step in epoch.steps():
                for batch in step:
                    assert batch.equal(cache[i * run.microbatches + step.microbatch.number % run.microbatches])
                    step.microbatch.values["number"] = int(batch)
                    accelerator.backward(model(batch).sum())
                seen.append([values["number"] for values in step.values])
                optimizer.step()
                optimizer.zero_grad()
    assert seen == [[0, 1], [2, 3], [4], [0, 1], [2, 3]]


def test_gradients_and_losses_are_those_of_the_plain_loop_even_in_a_short_step():
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=2)
    backward, batches = accelerator.backward, [*loader]  # bound before the run
    with outlast.run("run", model, optimizer, data=loader, epochs=1, accelerator=accelerator) as run:
        for step in run:
            for batch in step:
                backward(model(batch).sum())
            expected = sum(model(batch).sum() / 2 for batch in batches[2 * step - 2 : 2 * step])
            assert step.loss == pytest.approx(expected.item())
            torch.testing.assert_close(model.weight.grad, torch.autograd.grad(expected, model.weight)[0])
            optimizer.step()
            optimizer.zero_grad()
    assert step == 3


def test_a_loss_that_may_be_divided_is_counted_only_with_its_scale():
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=2)
    with outlast.run("run", model, optimizer, data=loader, steps=1, accelerator=accelerator) as run:
        for step in run:
            for batch in step:
                accelerator.backward(loss := model(batch).sum())
                with pytest.raises(UserError, match="count needs scale="):
                    step.microbatch.count(loss, len(batch))
                step.microbatch.count(loss, len(batch), scale=1 / accelerator.gradient_accumulation_steps)
            assert model.weight.grad.item() == pytest.approx(0.5), "the mean of the batches 0 and 1"
            optimizer.step()


def train(accelerator, model, optimizer, loader, /, steps=2, after_step=lambda: None, **options):
    with outlast.run("run", model, optimizer, data=loader, steps=steps, allow_change="steps", **options) as run:
        for step in run:
            for batch in step:
                accelerator.backward(model(batch).sum())
            optimizer.step()
            optimizer.zero_grad()
            after_step()


def test_accumulation_that_the_run_does_not_know_of_is_rejected_with_both_remedies(capsys):
    with pytest.raises(SystemExit, match="2"):
        train(*prepared(gradient_accumulation_steps=4))
    assert "pass accelerator=accelerator to outlast.run, or microbatches=4" in "".join(capsys.readouterr())
    train(*prepared(gradient_accumulation_steps=4), microbatches=4)


def test_contradicting_numbers_of_microbatches_are_rejected(capsys):
    objects = prepared(gradient_accumulation_steps=4)
    with pytest.raises(SystemExit, match="2"):
        train(*objects, accelerator=objects[0], microbatches=2)
    assert "the Accelerator has gradient_accumulation_steps=4" in capsys.readouterr().err


def test_automatic_names_of_checkpoints_continue_after_a_restart(tmp_path):
    for steps in (2, 3):
        objects = prepared(project_config=ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True))
        train(*objects, steps, lambda objects=objects: objects[0].save_state(), accelerator=objects[0])
    assert sorted(path.name for path in tmp_path.glob("checkpoints/*")) == [f"checkpoint_{i}" for i in range(3)]


def test_a_plain_loop_accumulates_whole_batches_after_it_loads_a_state_that_the_run_has_saved():
    accelerator, model, optimizer, loader = prepared(gradient_accumulation_steps=4)
    with outlast.run("run", model, optimizer, data=loader, epochs=1, accelerator=accelerator) as run:
        for step in run:
            for batch in step:
                with accelerator.accumulate(model):
                    accelerator.backward(model(batch).sum())
            optimizer.step()
            optimizer.zero_grad()
            accelerator.save_state(f"state-{int(step)}")
    for state in ("state-1", "state-2"):
        accelerator.load_state(state)
        updates = []
        for _ in range(4):
            with accelerator.accumulate(model):
                updates.append(accelerator.sync_gradients)
        assert updates == [False, False, False, True]


def test_a_microbatchs_trigger_reaches_a_process_that_has_not_computed_it():
    def train(steps):
        accelerator, model, optimizer, loader = prepared()
        options = {"data": loader, "steps": steps, "accelerator": accelerator, "allow_change": ["steps"]}
        triggered = []
        with outlast.run("run", model, optimizer, **options) as run:
            for step in run:
                for batch in step:
                    accelerator.backward(model(batch).sum())
                    if batch == 1:
                        accelerator.set_trigger()
                optimizer.step()
                if step > 2 and accelerator.check_trigger():
                    triggered.append(int(step))
        return triggered

    assert train(2) == [] and train(5) == [3]
