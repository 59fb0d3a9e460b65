"""A step reads the extra entries of `state_dict()` that can change, and digests, checkpoints and heals cover all."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

import outlast
from outlast.core.checkpoint.serialization import unflatten
from outlast.core.checkpoint.state_dict import StoredState, newest
from outlast.errors import DataError, StorageError
from outlast.programs.state.export_restore import export_state, restore_state
from outlast.programs.state.stateful_objects import StatefulObjects


class Quantized(nn.Linear):
    """Like bitsandbytes' layers, it has scales that only `state_dict()` shows, and builds one entry for each call."""

    def __init__(self) -> None:
        super().__init__(4, 4, bias=False)
        self.weight.requires_grad_(False)
        self.scales, self.reads = torch.rand(4), []

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return super().forward(input) * self.scales

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "weight.scales"], destination[prefix + "format"] = self.scales, torch.tensor(4)
        self.reads.append(prefix)

    def _load_from_state_dict(self, state: Any, prefix: str, *args: Any) -> None:
        self.scales = state.pop(prefix + "weight.scales").clone()


class Counting(nn.Identity):
    count = 0

    def get_extra_state(self) -> int:
        return self.count

    def set_extra_state(self, state: int) -> None:
        self.count = state


def make_model(*more: nn.Module) -> Any:
    torch.manual_seed(0)
    return nn.Sequential(Quantized(), *more, Quantized(), nn.Linear(4, 2))


def exported(objects: StatefulObjects, capture: Any = None, **options: Any) -> StoredState:
    tensors, metadata = export_state(objects, capture or objects.capture(), **options)
    copies = {name: t.clone() for name, t in tensors.items()}
    return StoredState.in_memory("a peer", copies, json.loads(json.dumps(metadata)))


def digest(objects: StatefulObjects) -> str:
    return objects.digest(objects.capture())


def add_entry(_: nn.Module, state: Any, prefix: str, *__: Any) -> None:
    state[prefix + "added"] = 1


EDITS: dict[str, Callable[[Any], object]] = {
    "none": lambda m: None,
    "extra state": lambda m: m.insert(3, Counting()),
    "shared extra state": lambda m: m.extend([Counting()] * 2),
    "hook": lambda m: m[2].register_state_dict_post_hook(add_entry),
    "method of an instance": lambda m: setattr(m[2], "_save_to_state_dict", lambda *args: add_entry(m, *args)),
    "other class": lambda m: setattr(m[2], "__class__", Counting),
    "wrapper": lambda m: m.__setitem__(0, checkpoint_wrapper(m[0])),
    "other scales": lambda m: setattr(m[0], "scales", torch.ones(5)),
    "other layer": lambda m: m.__setitem__(1, Quantized()),
    "unfrozen": lambda m: m[0].requires_grad_(),
}


@pytest.mark.parametrize("edit", EDITS)
def test_a_completed_capture_has_the_extra_entries_of_state_dict_in_order(edit: str) -> None:
    model = make_model()
    objects = StatefulObjects(model, [])
    EDITS[edit](model)
    capture = objects.completed(objects.capture())
    found = unflatten(capture.structure["extra"], capture.tensors)
    assert repr(found) == repr({k: v for k, v in model.state_dict().items() if not k.endswith(("weight", "bias"))})


def test_a_hook_that_changes_no_entry_changes_no_capture() -> None:
    """Only the leader may have it."""
    objects = StatefulObjects(make_model(Counting()), [])
    before = objects.capture()
    objects.model.register_state_dict_pre_hook(lambda *_: None)
    assert repr(objects.capture().structure) == repr(before.structure)


@pytest.mark.parametrize("more", [[], [Counting()]], ids=["alone", "beside extra state"])
def test_a_step_does_not_read_a_frozen_layer_and_a_checkpoint_omits_it(tmp_path: Path, more: list[nn.Module]) -> None:
    model, reads = make_model(*more), list[int]()
    optimizer = torch.optim.SGD(model[-1].parameters(), 0.1)
    with outlast.run(tmp_path, model, optimizer, steps=6, microbatches=2) as run:
        for step in run:
            reads.append(len(model[0].reads))
            for _ in step:
                model(torch.randn(3, 4)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    assert reads[1] == reads[-1]
    checkpoint = newest(tmp_path)
    assert checkpoint and not [name for name in checkpoint.layout() if name.endswith(("scales", "format"))]


@pytest.mark.parametrize("is_in_place", [True, False])
def test_an_entry_that_changes_is_stored_and_changes_the_digest(is_in_place: bool) -> None:
    donor, joiner = StatefulObjects(model := make_model(), []), StatefulObjects(other := make_model(), [])
    model[0].scales = model[0].scales.mul_(2) if is_in_place else model[0].scales * 2
    assert digest(donor) != digest(joiner)
    stored = exported(donor)
    assert [name for name in stored.layout() if "scales" in name] == ["model.0.weight.scales"]
    restore_state(joiner, stored)
    assert torch.equal(other[0].scales, model[0].scales) and digest(donor) == digest(joiner)


def test_a_heal_in_mid_step_gets_the_committed_value_of_an_entry_that_has_changed_before() -> None:
    donor, joiner = StatefulObjects(model := make_model(), []), StatefulObjects(other := make_model(), [])
    committed = model[0].scales = model[0].scales * 2
    exported(donor)
    capture = donor.capture()
    model[0].scales = model[0].scales * 2
    restore_state(joiner, exported(donor, capture))
    assert torch.equal(other[0].scales, committed)


def test_a_state_that_holds_all_entries_is_loaded() -> None:
    """Earlier releases stored them."""
    donor, joiner = StatefulObjects(make_model(), []), StatefulObjects(other := make_model(), [])
    other[0].scales = torch.zeros(4)
    restore_state(joiner, exported(donor, also=()))
    assert digest(joiner) == digest(donor)


def test_a_process_with_other_values_for_an_omitted_entry_is_rejected() -> None:
    stored, model = exported(StatefulObjects(make_model(), [])), make_model()
    objects = StatefulObjects(model, [])
    model[1].scales.add_(1)
    with pytest.raises(StorageError, match=r"has modified .* model\.1\.weight\.scales.* restart"):
        restore_state(objects, stored)
    objects = StatefulObjects(model, [])
    with pytest.raises(DataError, match=r"model\.1\.weight\.scales of a frozen layer .*frozen_parameters"):
        restore_state(objects, stored)
    objects.extra.may_differ = True
    restore_state(objects, stored)
