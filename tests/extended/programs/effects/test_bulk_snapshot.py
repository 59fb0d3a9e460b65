"""Comparing all layers at once finds what comparing each of them does."""

import random
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from outlast.programs.effects.bulk_snapshot import BulkSnapshot
from outlast.programs.effects.weights import sampled_contents
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.snapshot import Limits, Snapshot
from tests.unit.programs.state.test_tensor_inventory import EDITS, make_model

LAYER_EDITS: dict[str, Callable[[Any], object]] = {
    "new attribute": lambda m: setattr(m.heads.a, "count", 1),
    "equal number of another type": lambda m: setattr(m.heads.a, "in_features", 2.0),
    "mode": lambda m: m.layers.eval(),
    "write to a buffer": lambda m: m.layers[1].running_mean.add_(1),
    "another __dict__": lambda m: setattr(m.heads.a, "__dict__", vars(m.heads.a) | {"in_features": 7}),
    "renamed attribute": lambda m: vars(m.heads.a).update(other=vars(m.heads.a).pop([*vars(m.heads.a)][-1])),
    "shorter path": lambda m: setattr(m, "alias", m.heads.a),
    **EDITS,
}


def is_layer(entry: Any) -> bool:
    return entry.parent is not None and not isinstance(entry.value, torch.Tensor)


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("edit", LAYER_EDITS)
def test_the_changes_are_those_of_an_ordinary_snapshot(edit: str) -> None:
    roots = {"module": make_model()}
    ordinary, snapshot = Snapshot(roots, Scope()), BulkSnapshot(roots, Scope(), Limits(), is_layer)
    assert snapshot.is_current()
    LAYER_EDITS[edit](roots["module"])
    expected = [change.path for change in ordinary.changes()]
    assert sorted((change.path for change in snapshot.changes()), key=str) == sorted(expected, key=str)
    assert not (expected and snapshot.is_current())


def describe(snapshot: Snapshot) -> list[Any]:
    """Return each object's name and hash, and the identities of its members."""
    rows = []
    for entry in snapshot.entries.values():
        members = entry.contents if isinstance(entry.contents, dict) else {}
        rows.append((entry.name, entry.signature, {key: id(value) for key, value in members.items()}))
    return sorted(rows, key=lambda row: row[0])


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("edit", LAYER_EDITS)
def test_reusing_an_earlier_snapshot_gives_the_same_entries(edit: str) -> None:
    roots = {"module": make_model()}
    previous = BulkSnapshot(roots, Scope(), Limits(), is_layer)
    LAYER_EDITS[edit](roots["module"])
    assert describe(BulkSnapshot(roots, Scope(), Limits(), is_layer, previous=previous)) == describe(
        Snapshot(roots, Scope())
    )


@pytest.mark.parametrize("seed", range(30))
def test_a_series_of_snapshots_follows_random_edits(seed: int) -> None:
    rng = random.Random(seed)
    model = torch.nn.Sequential(*(torch.nn.Sequential(torch.nn.ReLU(), torch.nn.ReLU()) for _ in range(3)))
    layers = [*model.modules()]
    lists = [[] for _ in layers]
    for layer, items in zip(layers, lists, strict=True):
        layer.table = {"items": items}
    edits = [
        lambda: None,
        lambda: rng.choice(lists).append(rng.random()),
        lambda: vars(rng.choice(layers)).update(alias=rng.choice([*lists, *layers, None])),
        lambda: vars(model).update(alias=rng.choice([*lists, *layers, None])),
        lambda: rng.choice(layers).table.update(items=rng.choice([*lists, torch.zeros(1)])),
        lambda: vars(rng.choice(layers)).pop("alias", None),
    ]
    roots = {"module": model}
    snapshot = None
    for _ in range(25):
        ordinary, snapshot = Snapshot(roots, Scope()), BulkSnapshot(roots, Scope(), Limits(), is_layer, snapshot)
        assert describe(snapshot) == describe(ordinary)
        rng.choice(edits)()
        assert {change.name for change in snapshot.changes()} == {change.name for change in ordinary.changes()}


def test_a_snapshot_visits_only_the_layers_that_keep_changing(monkeypatch: pytest.MonkeyPatch) -> None:
    model = torch.nn.Sequential(*(torch.nn.Sequential(torch.nn.ReLU()) for _ in range(100)))
    visited, children = [], Snapshot._children
    monkeypatch.setattr(Snapshot, "_children", lambda self, e: visited.append(e.name) or children(self, e))
    snapshot = None
    for step in range(3):
        visited.clear()
        model[7][0].step = step
        snapshot = BulkSnapshot({"module": model}, Scope(), Limits(), is_layer, snapshot)
    assert set(visited) == {"module", "module.7", "module.7.0"}


def test_a_layer_that_is_replaced_inside_a_wrapper_is_not_reused() -> None:
    wrapper = checkpoint_wrapper(torch.nn.ReLU())
    roots = {"module": torch.nn.Sequential(torch.nn.Sequential(wrapper))}
    previous = BulkSnapshot(roots, Scope(), Limits(), is_layer)
    wrapper._checkpoint_wrapped_module = torch.nn.Tanh()
    assert describe(BulkSnapshot(roots, Scope(), Limits(), is_layer, previous=previous)) == describe(
        Snapshot(roots, Scope())
    )


def test_samples_show_which_tensor_was_written_in_any_layout() -> None:
    tensors = [torch.ones(()), torch.ones(40, 50).T, torch.ones(99)[3::2], torch.ones(5, dtype=torch.bfloat16)]
    tensors += [torch.ones(2, 3, 4, 4).to(memory_format=torch.channels_last), torch.ones(3, dtype=torch.bool)]
    for written in tensors:
        before = sampled_contents([*tensors, torch.ones(0, 2)])
        written.data.zero_()
        is_changed = [new != old for new, old in zip(sampled_contents(tensors), before, strict=False)]
        assert is_changed == [tensor is written for tensor in tensors]
