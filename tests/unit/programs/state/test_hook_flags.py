"""A flag that says that a hook is registered stays with the process that has the hook."""

import re

import pytest
from cases import by_check, in_release
from tracked_scripts import train, train_until

LIBRARY = """
from torch import nn

class Recorder(nn.Sequential):
    def hidden_states(self, x):
        found = []
        pending.append(found)
        if not getattr(self, "_output_capturing_hooks_installed", False):
            self[0].register_forward_hook(record)
            self._output_capturing_hooks_installed = True
        self(x)
        return pending.pop()

pending = []

def record(module, args, output):
    for found in pending:
        found.append(output)
"""
RECORDER = "import recorders; model[1] = recorders.Recorder(nn.Tanh())\n"
AUXILIARY_LOSS = "(hidden,) = model[1].hidden_states(model[0](x)); loss = loss + hidden.mean()"
DECAY = "lambda *_: model[0].bias.data.mul_(0.9)"

SCRIPTS = {
    "a library's hook in training": {"setup": RECORDER, "microbatch": AUXILIARY_LOSS},
    "a library's hook in an evaluation": {
        "setup": RECORDER + "counts = []",
        "update": "if step % 6 == 0:\n    counts.append(len(model[1].hidden_states(dataset.x)))",
        "result": "counts",
    },
    "the user's flags on the library's layer": {
        "setup": RECORDER,
        "microbatch": AUXILIARY_LOSS,
        "update": "if step == 1:\n    model[1]._is_warm = True",
        "result": "model[1]._is_warm",
    },
    "the user's hook in a microbatch": {
        "setup": "helper = Meter(); helper.is_new = True\nMeter.halve = lambda self, grad: grad / 2",
        "microbatch": "if helper.is_new:\n    model[0].bias.register_hook(helper.halve); helper.is_new = False",
    },
}


@pytest.fixture(autouse=True, scope="module")
def installed_library(tmp_path_factory):
    (folder := tmp_path_factory.mktemp("library") / "site-packages").mkdir()
    (folder / "recorders.py").write_text(LIBRARY)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield


def train_with_stops(folder, lines, stops):
    for stop in stops:
        train_until(folder, lines, stop)
    return train(folder, lines)


@pytest.mark.parametrize("name", by_check(["a library's hook in training"], release=SCRIPTS))
def test_a_resumed_process_registers_the_hook_again(tmp_path, capsys, name):
    expected = train(tmp_path / "undisturbed", SCRIPTS[name])
    assert train_with_stops(tmp_path / "resumed", SCRIPTS[name], (6, 9)) == expected
    out = capsys.readouterr().out
    assert "warning" not in out and "_output_capturing" not in out


@pytest.mark.parametrize("place", ["top", *in_release("head")])
def test_a_flag_outside_the_microbatches_is_named_and_the_advice_works(tmp_path, capsys, place):
    lines = {
        "setup": "is_hooked = False",
        place: f"if not is_hooked:\n    is_hooked = True; optimizer.register_step_post_hook({DECAY})",
    }
    expected = train(tmp_path / "undisturbed", lines)
    assert re.search(r"warning: is_hooked has changed .* a hook .*untracked=", capsys.readouterr().out)
    train_until(tmp_path / "resumed", lines, 6)
    assert train(tmp_path / "resumed", lines, untracked=["is_hooked"]) == expected


def test_code_that_does_more_than_register_a_hook_is_not_repeated(tmp_path):
    lines = {
        "setup": "has_decayed = False",
        "update": "if not has_decayed:\n    has_decayed = True; optimizer.param_groups[0]['lr'] *= 0.1\n"
        "    model.register_forward_hook(lambda *_: None)",
    }
    assert train_with_stops(tmp_path / "resumed", lines, [6]) == train(tmp_path / "undisturbed", lines)


def test_a_microbatchs_flag_is_restored_if_other_code_has_registered_the_hook(tmp_path):
    lines = {
        "setup": "model.has_scale = False",
        "head": "model.register_forward_hook(lambda *_: None)",
        "microbatch": "if not model.has_scale:\n    model.has_scale, model.scale = True, x.std().item()\n"
        "loss = loss * model.scale",
    }
    assert train_with_stops(tmp_path / "resumed", lines, [6]) == train(tmp_path / "undisturbed", lines)


def test_the_flag_of_transformers_is_dropped_from_an_earlier_releases_checkpoint(tmp_path, monkeypatch):
    lines = SCRIPTS["a library's hook in training"]
    with monkeypatch.context() as as_in_0_4_0:
        as_in_0_4_0.setattr("outlast.programs.state.tracking.stored._VERSION", 2)
        as_in_0_4_0.setattr("outlast.programs.state.tracking.hook_flags.HookFlags.examine", lambda *_: [])
        train_until(tmp_path / "resumed", lines, 6)
    assert train_with_stops(tmp_path / "resumed", lines, [9]) == train(tmp_path / "undisturbed", lines)
