"""The cached list of submodules is always the one that PyTorch finds."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune

from outlast.programs.state.stateful_objects import StatefulObjects
from outlast.programs.state.tensor_inventory import ModuleTree


def make_model() -> Any:
    heads = nn.ModuleDict({"a": nn.Linear(2, 2), "b": nn.Linear(2, 2)})
    layers = nn.ModuleList([nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Sequential()])
    model = nn.ModuleDict({"layers": layers, "heads": heads, "last": nn.Linear(2, 2)})
    model.last.requires_grad_(False)
    return model


EDITS: dict[str, Callable[[Any], object]] = {
    "deleted": lambda m: delattr(m, "last"),
    "set to None": lambda m: setattr(m, "last", None),
    "replaced": lambda m: setattr(m.heads, "a", nn.Linear(2, 2)),
    "inserted": lambda m: m.layers.insert(1, nn.Linear(2, 2)),
    "removed from a list": lambda m: m.layers.__delitem__(0),
    "first child": lambda m: m.layers[2].append(nn.Linear(2, 2)),
    "reordered": lambda m: m.heads.update({"a": m.heads.pop("a")}),
    "renamed": lambda m: m.heads.update({"c": m.heads.pop("b")}),
    "shared": lambda m: setattr(m.heads, "b", m.heads.a),
    "parametrized": lambda m: parametrizations.weight_norm(m.heads.a),
    "pruned": lambda m: prune.identity(m.heads.a, "weight"),
    "new parameter": lambda m: m.layers[2].register_parameter("p", nn.Parameter(torch.ones(1))),
    "new buffer": lambda m: m.layers[2].register_buffer("b", torch.ones(1)),
    "new layer with buffers": lambda m: m.layers.insert(0, nn.BatchNorm1d(2)),
    "removed layer with buffers": lambda m: m.layers.__delitem__(1),
    "new data": lambda m: setattr(m.heads.a.weight, "data", torch.ones(3)),
    "unfrozen": lambda m: m.last.requires_grad_(),
    "converted": lambda m: m.double(),
}
if hasattr(torch.jit, "script"):  # until PyTorch 2.16
    EDITS["scripted"] = lambda m: setattr(m, "last", torch.jit.script(nn.Sequential(nn.Linear(2, 2))))


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("edit", EDITS)
def test_an_edit_of_the_model_is_noticed(edit: str) -> None:
    model = make_model()
    tree, objects = ModuleTree({"model": model}), StatefulObjects(model, [])
    assert tree.submodules() is tree.submodules()
    EDITS[edit](model)
    for _ in range(2):
        assert [*tree.submodules().items()] == [*model.named_modules(prefix="model")]
        capture, parameters = objects.capture(), dict(model.named_parameters("model"))
        assert capture.parameter_names == [*parameters]
        expected = {name: p for name, p in parameters.items() if p.requires_grad} | dict(model.named_buffers("model"))
        assert capture.tensors.keys() == expected.keys()
        assert all(capture.tensors[name].is_set_to(t) for name, t in expected.items())


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("edit", EDITS)
def test_the_owners_of_buffers_follow_an_edit(edit: str) -> None:
    model = make_model()
    tree = ModuleTree({"model": model})
    assert [*tree.buffer_owners()] == ["model.layers.1"]
    EDITS[edit](model)
    assert tree.buffer_owners() == {name: m for name, m in model.named_modules(prefix="model") if len(m._buffers)}


def test_finding_the_owners_of_buffers_visits_no_other_module() -> None:
    visits = []

    class Watched(nn.Module):
        def __getattribute__(self, name: str) -> Any:
            visits.append(name)
            return super().__getattribute__(name)

    tree = ModuleTree({"model": nn.Sequential(Watched(), nn.BatchNorm1d(2))})
    tree.submodules()
    visits.clear()
    assert [*tree.buffer_owners()] == ["model.1"] and not visits


def test_the_inventory_is_kept_until_an_optimizer_has_other_parameters() -> None:
    model = make_model()
    optimizer = torch.optim.SGD([model.heads.a.weight], 0.1)
    objects = StatefulObjects(model, [optimizer])
    assert objects.inventory() is objects.inventory()
    optimizer.param_groups[0]["params"][0] = model.heads.a.bias
    assert objects.inventory().groups == {"0.SGD": [["model.heads.a.bias"]]}
    optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
    assert "0.SGD.params.1" in objects.parameters()
