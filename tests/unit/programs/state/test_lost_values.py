"""No process continues without a value that can't be stored, unless the program doesn't need it or the user says so."""

import re
import sys

import pytest
import torch
from tracked_scripts import train, train_until

import outlast
from outlast.audit import audit
from outlast.core.checkpoint import completeness
from outlast.core.events import read_events
from outlast.core.run_dir import incomplete
from outlast.core.run_dir.checkpoint_files import checkpoint_steps
from outlast.errors import EXIT_REFUSED
from tests.unit.programs.state.test_tracking import installed_library  # noqa: F401

FLAG = "allow_change=['lost_values']"
NATIVE = "class Native:\n    def __init__(self, n): self.n = n\n    def __del__(self): pass\n"
"""Defines a class that can't be stored, because it has a finalizer."""
LOST = {
    "an iterator that the loop creates and keeps": {
        "update": "if step == 1:\n    value = itertools.chain('abcdef')\nnext(value)",
    },
    "an iterator that only the first steps replace": {
        "update": "if step <= 2:\n    value = iter(dataset.x)\nnext(value)",
    },
    "an iterator that one step has kept": {"update": "if step != 3:\n    value = iter(dataset.x)\nnext(value)"},
    "an iterator from before the loop": {"setup": "value = itertools.cycle('abc')", "update": "next(value)"},
    "a best value": {
        "setup": f"{NATIVE}value = None",
        "update": "if step <= 2:\n    value = Native(1)",
        "result": "value.n",
    },
    "a variable that each step computes from itself": {
        "setup": f"{NATIVE}value = Native(0)",
        "update": "value = Native(value.n + 1)",
    },
    "a replaced attribute": {
        "setup": f"{NATIVE}meter = Meter(); meter.value = Native(0)",
        "update": "if step == 3:\n    meter.value = Native(1)",
    },
    "a hash": {"setup": "import hashlib; value = hashlib.sha256()", "update": "value.update(b'a')"},
    "a growing list": {"setup": f"{NATIVE}value = []", "update": "value.append(Native(1))"},
    "a variable whose existence the script tests": {
        "update": "if 'value' not in globals():\n    globals()['value'] = {'scale': os.getpid, 'count': 0}\n"
        "globals()['value']['count'] += 1",
    },
    "an object from a library that the loop imports": {
        "setup": "value = None; sys.modules.pop('simulators', None)",
        "update": "value = value or __import__('simulators').Bounds(); value.high += 1",
    },
    "a simulator with native state": {
        "setup": "import simulators; value = simulators.Bounds()\n"
        "value.engine, value.rng = __import__('tokenizers').models.BPE(), np.random.default_rng(0)",
        "update": "value.rng.random()",
    },
    "a class that a restart would lack": {
        "entered": "Late = collections.namedtuple('Late', 'loss')",
        "update": "run.state.update(value=Late(1.0))",
    },
    "a variable of a module that the loop imports": {
        "setup": "sys.modules.pop('late', None); (FOLDER / 'late.py').write_text('value = []')",
        "update": "__import__('late').value.append(1)",
    },
}
HARMLESS = {
    "a variable that is assigned before it is read": {
        "setup": f"{NATIVE}value = Native(0)",
        "update": "if step % 3 == 0:\n    value = Native(1); model[0].bias.data += value.n",
    },
    "an attribute that each step replaces": {
        "setup": f"{NATIVE}meter = Meter(); meter.value = Native(0)",
        "update": "meter.value = Native(int(step))",
        "result": "meter.value.n",
    },
    "an attribute that each epoch begins with": {
        "setup": f"{NATIVE}meter = Meter()",
        "head": "meter.value = Native(0)",
        "update": "meter.value.n += 1; meter.total += meter.value.n",
        "result": "meter.total",
    },
    "a figure and a hook's handle": {
        "setup": "from matplotlib.figure import Figure; meter = Meter()",
        "tail": "meter.axes = Figure().subplots()\n"
        "meter.handle = model.register_forward_hook(print); meter.handle.remove()",
    },
    "a cache": {
        "setup": f"{NATIVE}meter = Meter(); meter.value = None",
        "tail": "meter.value = meter.value or Native(2); meter.total += meter.value.n",
        "result": "meter.total",
    },
    "a module that the loop imports, and doesn't change": {
        "setup": "sys.modules.pop('late', None); (FOLDER / 'late.py').write_text('value = [2]')",
        "update": "model[0].bias.data += __import__('late').value[0]",
    },
}
LATE = {
    "setup": f"{NATIVE}meter = Meter(); meter.value = Native(0)",
    "top": "meter.total += 1",
    "update": "if step == 5:\n    meter.value = Native(1)",
    "result": "meter.value.n, meter.total",
}
"""A value that is lost from step 5 on."""


def rejection(capsys, folder, lines, stop=0, **options):
    with pytest.raises(SystemExit, match=f"^{EXIT_REFUSED}$"):
        train(folder, lines, stop, **options)
    return capsys.readouterr().err


@pytest.mark.parametrize("name", LOST)
def test_a_run_whose_first_checkpoint_is_incomplete_ends_there(tmp_path, capsys, monkeypatch, name):
    monkeypatch.syspath_prepend(tmp_path)
    error = rejection(capsys, tmp_path, LOST[name], checkpoint_every=4)
    assert re.search(r"can't be stored: \S*value \(", error) and FLAG in error
    assert checkpoint_steps(tmp_path) == [4]


@pytest.mark.parametrize("name", HARMLESS)
def test_a_value_that_the_program_does_not_need_is_no_loss(tmp_path, capsys, monkeypatch, name):
    monkeypatch.syspath_prepend(tmp_path)
    for stop in (2, 6, 9):
        train_until(tmp_path, HARMLESS[name], stop, checkpoint_every=1)
    found = train(tmp_path, HARMLESS[name])
    assert not re.findall(r"warning: .*|skipping.*", capsys.readouterr().out)
    assert found == train(tmp_path / "undisturbed", HARMLESS[name])


def test_a_value_that_an_edited_script_cannot_rebuild_is_lost_unless_its_owner_is_gone(tmp_path, capsys, monkeypatch):
    (tmp_path / "scores.py").write_text("class Best: pass")
    monkeypatch.syspath_prepend(tmp_path)
    lines = {"setup": "import scores; meter = Meter()", "update": "if step == 1: meter.best = scores.Best()"}
    train_until(tmp_path, lines, 5)
    module = sys.modules["scores"]
    vars(module).pop("Best").__qualname__ = "Renamed"
    assert "meter.best (this process can't rebuild it" in rejection(capsys, tmp_path, lines)
    train(tmp_path, {})


def test_a_stop_does_not_promise_a_resume_that_is_rejected_and_the_flag_is_needed_once(tmp_path, capsys):
    lines = LOST["an iterator from before the loop"]
    assert FLAG in rejection(capsys, tmp_path, lines, stop=2)
    assert FLAG in rejection(capsys, tmp_path, lines)
    train_until(tmp_path, lines, 6, allow_change=["lost_values"])
    assert "notice: value couldn't be stored, and starts afresh" in capsys.readouterr().out
    train(tmp_path, lines)
    assert "not bitwise" in audit(read_events(tmp_path)).resumes
    assert "resumed from step 6" in capsys.readouterr().out


def test_an_excluded_value_is_no_loss(tmp_path, capsys):
    lines = LOST["an iterator from before the loop"]
    assert "untracked=['value']" in rejection(capsys, tmp_path, lines, stop=2)
    train(tmp_path, lines, untracked=["value"], checkpoint_every=1)


def test_a_run_that_finishes_before_any_checkpoint_gets_no_message(tmp_path, capsys):
    train(tmp_path, LOST["a best value"])
    assert "stored" not in "".join(capsys.readouterr())


def test_a_resume_returns_to_the_last_complete_checkpoint(tmp_path, capsys):
    train_until(tmp_path, LATE, 11, checkpoint_every=4)
    warnings = re.findall(r"warning: .*", capsys.readouterr().out)
    assert len(warnings) == 1 and "meter.value" in warnings[0] and "returns to step 4" in warnings[0]
    saves = [event for event in read_events(tmp_path) if event["kind"] == "checkpoint" and event["action"] == "save"]
    assert all(("why" in event) == (event["step"] >= 5) for event in saves)
    found = train(tmp_path, LATE)
    assert "resumed from step 4" in capsys.readouterr().out
    assert found == train(tmp_path / "undisturbed", LATE)


def test_a_resume_that_would_repeat_too_much_is_rejected_and_keeps_everything(tmp_path, capsys, monkeypatch):
    for module in (incomplete, completeness):
        monkeypatch.setattr(module, "MAX_REPEATED_S", 0.0)
    assert "A restart is rejected" in rejection(capsys, tmp_path, LATE, stop=7, checkpoint_every=4)
    assert FLAG in rejection(capsys, tmp_path, LATE)
    train(tmp_path, LATE, allow_change=["lost_values"])
    assert "resumed from step 7" in capsys.readouterr().out


def test_a_value_that_was_taken_for_a_cache_must_come_back_with_its_contents(tmp_path, capsys):
    lines = {"setup": f"{NATIVE}value = None", "update": "value = value or Native(int(step))"}
    train_until(tmp_path, lines, 6)
    assert "value (training has made another one" in rejection(capsys, tmp_path, lines)


@pytest.mark.parametrize("is_assigned", ["step == 3", "step <= 4"])
def test_a_value_that_was_expected_back_must_come_before_the_run_finishes(tmp_path, capsys, is_assigned):
    lines = {"setup": f"{NATIVE}value = None", "update": f"if {is_assigned}:\n    value = Native(1)", "result": "value"}
    for stop in (4, 8):
        train_until(tmp_path, lines, stop)
    for _ in range(2):
        assert "value (training hasn't made it again" in rejection(capsys, tmp_path, lines)
    assert train(tmp_path, lines, allow_change=["lost_values"]).endswith("None]")


@pytest.mark.parametrize(
    ("newest", "allow_change", "expected"),
    [
        ({"step_s": 60}, (), 20),
        ({"step_s": 61}, (), 50),
        ({"step_s": 1}, ("lost_values",), 50),
        ({}, (), 50),
    ],
)
def test_which_checkpoint_is_resumed(newest, allow_change, expected):
    checkpoints = {10: {}, 20: {}, 30: {"lost": "x", "step_s": 1}, 50: {"lost": "x", **newest}}
    assert incomplete.resume_step(checkpoints, allow_change) == expected


@pytest.mark.parametrize("wrap", [lambda run: (step for step in run), lambda run: filter(None, run)])
def test_an_iterator_around_the_runs_steps_is_no_loss(tmp_path, wrap):
    model = torch.nn.Linear(1, 1)
    with outlast.run(tmp_path, model, data=[torch.ones(1)] * 6, steps=6, checkpoint_every=2) as run:
        steps = wrap(run)
        for step in steps:
            for x in step:
                model(x).sum().backward()
            model.zero_grad()
        assert not [*steps]
    assert checkpoint_steps(tmp_path)[0] == 6
