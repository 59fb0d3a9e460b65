"""A flag that says that a hook is registered stays with the process that has the hook."""

import json

import pytest
from cases import by_check
from tracked_scripts import train, train_until

from outlast.gradients.numerics.tensor_hash import tensor_from_bytes
from outlast.state.tracking.stored import KEY, TrackedState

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
        "update": "if step == 1:\n    model[1].is_warm = True",
        "result": "model[1].is_warm",
    },
    "a variable, and another that an earlier step has set": {
        "setup": "is_hooked = is_warm = False",
        "top": f"if step >= 6 and not is_hooked:\n    is_hooked = True; optimizer.register_step_post_hook({DECAY})",
        "update": "if step == 5:\n    is_warm = True",
        "result": "is_warm",
    },
    "a helper whose method is a parameter's hook": {
        "setup": "helper, other = Meter(), Meter(); helper.is_new = other.is_new = True\n"
        "Meter.halve = lambda self, grad: grad / 2",
        "microbatch": "if helper.is_new:\n    model[0].bias.register_hook(helper.halve); helper.is_new = False",
        "update": "if step == 1:\n    other.is_new = False",
        "result": "other.is_new",
    },
    "the start of an epoch": {
        "setup": "is_hooked = False",
        "head": f"if not is_hooked:\n    is_hooked = True; optimizer.register_step_post_hook({DECAY})",
    },
    "a hook that was removed again": {
        "setup": "has_begun = False",
        "top": f"if not has_begun:\n    has_begun = True; optimizer.register_step_post_hook({DECAY})",
        "update": "if step == 3:\n    optimizer._optimizer_step_post_hooks.clear()",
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


def test_a_flag_that_the_script_does_not_set_again_is_named(tmp_path, capsys):
    lines = {
        "setup": "is_logging = False",
        "top": "if step == 2:\n    is_logging = True; model.register_forward_hook(lambda *_: None)",
    }
    train_with_stops(tmp_path, lines, [6])
    assert "warning: is_logging was set together with a hook" in capsys.readouterr().out


def test_the_flag_of_transformers_is_dropped_from_an_earlier_releases_checkpoint(tmp_path, monkeypatch):
    export, lines = TrackedState.export, SCRIPTS["a library's hook in training"]

    def export_without_hook_flags(state):
        tensors, metadata = export(state)
        text = tensors[KEY].numpy().tobytes()
        fields = json.loads(text)
        assert fields.pop("hook_flags")
        return tensors | {KEY: tensor_from_bytes(json.dumps(fields).encode().ljust(len(text)))}, metadata

    with monkeypatch.context() as patch:
        patch.setattr(TrackedState, "export", export_without_hook_flags)
        train_until(tmp_path / "resumed", lines, 6)
    assert train_with_stops(tmp_path / "resumed", lines, [9]) == train(tmp_path / "undisturbed", lines)
