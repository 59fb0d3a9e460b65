"""Loops with epochs, phases, carried variables, loss scaling and `break` match plain PyTorch, and resume exactly."""

import os
import signal

import loop_shapes
import pytest
import skipping_loop
import torch
from cases import by_check
from loop_shapes import SHAPES, setup
from torch import nn

import outlast


def assert_same(found, expected, atol=0.0):
    torch.testing.assert_close(found, expected, atol=atol, rtol=0.0)


def stop_after(number):
    return lambda step: step == number and os.kill(os.getpid(), signal.SIGTERM)


def rejection(capsys, function):
    with pytest.raises(SystemExit) as exit_info:
        function()
    assert exit_info.value.code == 2
    return capsys.readouterr().err


@pytest.fixture(autouse=True)
def default_dtype():
    yield
    torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("name", by_check(["epochs"], release=SHAPES))
def test_a_loop_matches_plain_pytorch_and_resumes_from_any_step(tmp_path, name):
    shape, is_half = SHAPES[name], name == "half_precision"
    torch.set_default_dtype(torch.float32 if is_half else torch.float64)
    expected = shape(tmp_path / "calm")
    assert_same(expected, shape(), atol=2e-3 if is_half else 1e-8)
    for number in range(1, 9):
        with pytest.raises(SystemExit) as exit_info:
            shape(tmp_path / "stopped", stop_after(number))
        assert exit_info.value.code == 143
    assert_same(shape(tmp_path / "stopped"), expected)
    assert_same(shape(tmp_path / "stopped"), expected)  # a finished run restores its variables too


def test_the_loss_scale_overflows_in_the_half_precision_loop():
    assert (loop_shapes.half_precision()["scales"].diff() < 0).sum() >= 5


def test_a_run_continues_with_more_epochs_only_if_that_is_allowed(tmp_path, capsys):
    loop_shapes.epochs(tmp_path, count=2)
    assert "epochs" in rejection(capsys, lambda: loop_shapes.epochs(tmp_path, count=3))
    assert_same(loop_shapes.epochs(tmp_path, count=3, allow_change=["epochs"]), loop_shapes.epochs(), atol=1e-5)


def test_the_batch_multiplier_averages_plain_gradients_and_gives_each_microbatch_its_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("OUTLAST_DATA_PARALLEL", "2")
    weight, total = nn.Linear(1, 1, bias=False), 0.0
    gradients, totals = [], []
    with outlast.run(tmp_path, weight, data=[1.0, 2.0, 10.0, 20.0, 100.0], epochs=1, variables=lambda: total) as run:
        for step in run:
            for x in step:
                (weight.weight * x).sum().backward()
                total += x
            gradients.append(weight.weight.grad.item())
            totals.append(total)
    assert gradients == [1.5, 15.0, 100.0]
    assert totals == [2.0, 22.0, 111.0]


def test_a_graph_from_an_earlier_phase_is_rejected(tmp_path, capsys):
    def train():
        (model, loader), output = setup(), None
        with outlast.run(tmp_path, model, data=loader, epochs=1, variables=lambda: output) as run:
            for step in run:
                for x, _ in step:
                    output = model(x)
                    output.sum().backward(retain_graph=True)
                for _ in step:
                    (output * model[0].bias.sum()).sum().backward()

    assert "backward reached output" in rejection(capsys, train)


def test_reporting_only_some_losses_is_rejected(tmp_path, capsys):
    def train():
        model, _ = setup()
        with outlast.run(tmp_path, model, steps=2, microbatches=2) as run:
            for step in run:
                for microbatch in step:
                    loss = model(torch.randn(3, 4)).sum()
                    loss.backward() if microbatch.number else microbatch.backward(loss, 3)

    assert "for every microbatch or for none" in rejection(capsys, train)


def test_other_data_is_rejected_on_resume(tmp_path, capsys):
    loop_shapes.epochs(tmp_path)
    loader = setup()[1]
    loader.dataset.tensors[1].neg_()
    assert "data" in rejection(capsys, lambda: loop_shapes.epochs(tmp_path, data=loader))


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("pass", "ended without a loop over its steps"),
        ("for step in epoch: pass", "expected `for i, step in epoch.steps()`"),
        ("for _, step in epoch.steps(): pass", "has no loop over its microbatches"),
        ("STEPS\n  for x, _ in step: model(x).sum().backward(); scheduler.step()", "stepped inside microbatch 0"),
        ("STEPS\n  for x, _ in step: model(x).sum().backward()\n  forgotten.step()", "was not passed to outlast.run"),
    ],
)
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")  # torch notices one of the mistakes too
def test_porting_mistakes_get_one_line(tmp_path, capsys, body, message):
    model, loader = setup()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)
    names = {"model": model, "scheduler": scheduler, "forgotten": torch.optim.Adam(model.parameters())}

    def train():
        with outlast.run(tmp_path, model, optimizer, scheduler, data=loader, epochs=1) as run:
            for names["epoch"] in run.epochs():
                exec(body.replace("STEPS", "for _, step in epoch.steps(lambda: total):"), names)

    assert message in rejection(capsys, train)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "expected steps=, or data= and epochs="),
        ({"epochs": 2}, "pass data=loader"),
        ({"data": [1], "epochs": 10**7}, "at most 900,000"),
        ({"steps": 1, "variables": lambda: os.sep}, "only lists plain names"),
        ({"steps": 1, "variables": ["best"]}, "only lists plain names"),
    ],
)
def test_bad_arguments_get_one_line(tmp_path, capsys, options, message):
    assert message in rejection(capsys, lambda: outlast.run(tmp_path, nn.Linear(1, 1), **options))


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("is_weighted", [False, True])
def test_continue_skips_a_batch_as_in_plain_pytorch(tmp_path, capsys, exact, is_weighted):
    expected = skipping_loop.train(None, is_weighted)
    assert_same(skipping_loop.train(tmp_path, is_weighted, exact=exact), expected, atol=1e-12)
    assert "warning" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(("targets", "expected"), [([0, 0], None), ([0, None, 1], 3.0), ([1, None, 0], 3.0)])
def test_the_first_microbatch_may_have_no_targets(tmp_path, targets, expected):
    """`targets` has each microbatch's number of targets, or None if the script skips it."""
    model, gradients = nn.Linear(1, 1, bias=False), []
    with outlast.run(tmp_path, model, steps=2, microbatches=len(targets)) as run:
        for step in run:
            for microbatch in step:
                if (count := targets[microbatch.number % len(targets)]) is None:
                    continue
                loss = (model.weight * 3.0 * count).sum()
                loss.backward()
                microbatch.count(loss, count)
            gradients.append(model.weight.grad.item() if step.weight else None)
    assert gradients == [expected, expected]


@pytest.mark.parametrize("exact", [True, False])
@pytest.mark.parametrize("actions", ["count continue plain", "plain backward plain", "plain count plain plain count"])
def test_a_batch_without_targets_adds_nothing_to_plain_backward_calls(tmp_path, actions, exact):
    model, actions, found = nn.Linear(1, 1, bias=False), actions.split(), []
    with outlast.run(tmp_path, model, data=actions, epochs=1, microbatches=3, exact=exact) as run:
        for step in run:
            for action in step:
                loss = 3.0 * model.weight.sum()
                if action == "plain":
                    loss.backward()
                elif action != "continue":
                    getattr(step.microbatch, action)(loss, 0)
            found.append([model.weight.grad.item(), step.loss / model.weight.item()])
    sums = [3.0 * actions[i : i + 3].count("plain") for i in range(0, len(actions), 3)]
    assert_same(found, [[total, total] for total in sums], atol=1e-5)


def test_values_of_a_short_step_are_those_of_its_batches(tmp_path):
    model, found = nn.Linear(1, 1), []
    with outlast.run(tmp_path, model, data=[1.0, 2.0, 3.0, 4.0, 5.0], epochs=1, microbatches=3) as run:
        for step in run:
            for x in step:
                (model.weight * x).sum().backward()
                if x != 2:
                    step.microbatch.values["x"] = x
            found.append(step.values)
    assert found == [[{"x": 1.0}, {}, {"x": 3.0}], [{"x": 4.0}, {"x": 5.0}]]


def test_gradients_without_a_loss_are_rejected(tmp_path, capsys):
    def train():
        with outlast.run(tmp_path, model := nn.Linear(1, 1), steps=1) as run:
            for step in run:
                for _ in step:
                    model.weight.grad = torch.ones(1, 1)

    assert "microbatch 0 was skipped" in rejection(capsys, train)


def test_libraries_take_the_step_for_a_number(tmp_path, capsys):
    import pandas as pd
    from matplotlib.figure import Figure

    model, axes = nn.Linear(1, 1), Figure().subplots()
    with outlast.run(tmp_path, model, steps=2) as run:
        for step in run:
            for _ in step:
                model.weight.sum().backward()
            assert axes.scatter(step, 0.5).get_offsets().tolist() == [[int(step), 0.5]]
            assert axes.plot(step, 0.5)[0].get_xydata().tolist() == [[int(step), 0.5]]
            axes.axvline(step)
            assert pd.DataFrame([{"step": step}])["step"].tolist() == [int(step)]
            assert model.weight.grad == 1
    assert "warning" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "code", ['pd.DataFrame({"step": step}, index=[0])', "losses = pd.Series({5: 0, 7: 0, 8: 0}); losses.loc[step] = 0"]
)
def test_a_library_that_goes_by_the_type_of_the_step_fails_with_advice(tmp_path, code):
    import pandas as pd

    with pytest.raises(TypeError, match=r"pass int\(step\)"), outlast.run(tmp_path, nn.Linear(1, 1), steps=1) as run:
        for step in run:
            exec(code, {"pd": pd, "step": step})


def test_another_consumer_of_the_step_gets_a_warning(tmp_path, capsys):
    with outlast.run(tmp_path, model := nn.Linear(1, 1), steps=2) as run:
        for step in run:
            for _ in step:
                model.weight.sum().backward()
            list(step)
    assert "".join(capsys.readouterr()).count("pass int(step)") == 1
