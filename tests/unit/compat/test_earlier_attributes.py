"""Attributes that were stored with numerics 0.2.0, by a tracker of each front end, are still restored."""

from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import torch
from torch import nn

from outlast.hf.attributes import TrainerAttributes
from outlast.lightning.attributes import UserAttributes
from outlast.programs.migrations.attributes import earlier_formats
from outlast.programs.state.tracking.objects import Scope
from outlast.programs.state.tracking.snapshot import Snapshot


def test_a_custom_loops():
    model, center = nn.Sequential(nn.Dropout(0.5)), torch.zeros(2)
    model.center, optimizer = center, torch.optim.SGD([center])
    floats, attributes, _ = earlier_formats(model, [optimizer])
    floats.load_state_dict({"0.0.p": 0.25, "0..gain": 2.0})
    stored = {
        "model.center": {"value": torch.ones(2), "in_place": True},
        "0.SGD.count": {"value": 3, "in_place": False},
    }
    attributes.load_state_dict(stored)
    floats.apply()
    attributes.apply()
    assert (model[0].p, model.gain, center.tolist(), optimizer.count) == (0.25, 2.0, [1, 1], 3)


def test_a_transformers_trainers():
    callback = SimpleNamespace(recent=deque(maxlen=2), head=nn.PReLU())
    trainer = Mock(model=nn.Sequential(nn.Dropout()), callback_handler=Mock(callbacks=[callback]))
    attributes = TrainerAttributes(trainer, None)
    stored = {"recent": [1, 2], "head": {"state_dict()": {"weight": torch.ones(1)}}}
    attributes.load_state_dict({"callback SimpleNamespace": stored, "callback Removed": stored, "model.0": {"p": 0.1}})
    attributes.apply()
    assert (callback.recent, callback.head.weight.item(), trainer.model[0].p) == (deque([1, 2]), 1, 0.1)


def test_a_lightning_modules():
    module, dataset = SimpleNamespace(losses=[9]), SimpleNamespace(scale=1.0)
    trainer = Mock(lightning_module=module, callbacks=[], lr_scheduler_configs=[])
    attributes = UserAttributes(trainer, Mock(dataset=dataset))
    attributes.tracker = Mock(program=Mock(initial=Snapshot({"module": module}, Scope())))
    stored = {
        "changes": ('["list",[["tuple",[["tuple",["module","losses"]],"append",["list",[1,2]]]]]]', []),
        "data": [['["tuple",["dataset","scale"]]', ('["tuple",[["tuple",["dataset","scale"]],"set",1.5]]', [])]],
        "epochs": [],
        **dict.fromkeys(("created in", "unencoded"), '["dict",[]]'),
    }
    for _ in range(2):  # before and after the start hooks
        attributes.write(stored)
    assert (module.losses, dataset.scale) == ([9, 1, 2], 1.5)
