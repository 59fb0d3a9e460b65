"""The form in which effects travel, and the guards that interrupt a batch."""

import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch

from outlast.core.gradients import side_values
from outlast.programs.effects.obstacles import Obstacle, interrupt, interruptible
from outlast.programs.effects.output_guard import OutputGuard
from outlast.programs.effects.record import Call, EffectRecord, Output, Write, decode_effects


def sent(record):
    return decode_effects(side_values.decode(side_values.encode({"": record.encode()}))[""])


def test_each_kind_of_effect_arrives_in_order():
    effects = [Write(("module", "seen", 0), "append", [1.5]), Call((), "log", ("a",), {"b": None}, torch.bfloat16)]
    effects.append(Output("loss", {"total": (1, 2)}))
    record = EffectRecord(max_bytes=0)
    for effect in effects:
        record.add("an effect", effect)
    assert sent(record) == record.effects() == effects
    assert [*map(type, sent(record))] == [Write, Call, Output]


def test_a_record_keeps_the_values_and_strides_that_tensors_had():
    base, record = torch.randn(40, 30), EffectRecord(max_bytes=1 << 20)
    views = [base.T, base[:, 3], base[:1].expand(20, 30)]
    expected = [view.clone() for view in views]
    record.add("views", Output("views", views))
    base.zero_()
    ((_, decoded),) = sent(record)
    assert all(map(torch.equal, decoded, expected)) and [t.stride() for t in decoded] == [t.stride() for t in views]


@pytest.mark.parametrize("value", [object(), torch.zeros(1000)], ids=["unsupported", "large"])
def test_an_effect_that_cant_be_sent_is_an_obstacle(value):
    record = EffectRecord(max_bytes=2000)
    record.add("the loss", Output("loss", 1.0))
    record.add("the logits", Output("logits", value))
    assert record.obstacle.startswith("the logits") and not sent(record)
    assert record.effects()[1].value is value and record.effects(only_copies=True) == [Output("loss", 1.0)]


@pytest.mark.parametrize("write", [lambda path: path.write_text("x"), lambda path: torch.save(1, path)])
def test_a_batch_is_interrupted_before_it_writes(write, tmp_path):
    with pytest.raises(Obstacle), OutputGuard({}, is_sharded=False).watching(), interruptible():
        write(tmp_path / "file")
    assert not (tmp_path / "file").exists()


def test_a_batch_is_interrupted_before_it_logs_to_wandb(monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := SimpleNamespace(log=pytest.fail))
    with pytest.raises(Obstacle), OutputGuard({}, is_sharded=False).watching(), interruptible():
        wandb.log("images")


def test_a_batch_that_catches_an_obstacle_is_still_interrupted():
    with pytest.raises(Obstacle, match="a reason"), interruptible(), suppress(BaseException):
        interrupt("a reason")
