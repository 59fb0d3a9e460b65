"""The trace names the module in which a non-finite value first appears."""

import math

import pytest
import torch
from torch import nn

from outlast.tools.replay.module_trace import ModuleTrace


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class Block(nn.Module):
    def __init__(self, before=lambda x: x, inner=lambda x: x):
        super().__init__()
        self.before, self.inner, self.linear = before, Apply(inner), nn.Linear(2, 2)

    def forward(self, x, mask=None):
        return self.linear(self.inner(self.before(x)))


def trace(block, x=1.0, loss=torch.sum):
    model = nn.Sequential(nn.Linear(2, 2), block, nn.Linear(2, 2))
    watcher = ModuleTrace({module: name for name, module in model.named_modules()}, finds_non_finite=True)
    with watcher.installed():
        loss(model(torch.full((3, 2), x))).backward()
    assert [*watcher.inputs] == ["0"] and watcher.inputs["0"].shape == (3, 2)
    return watcher.non_finite and tuple(watcher.non_finite[key] for key in ("module", "pass", "detail"))


def zero_root(x):
    return (x * 0).sqrt()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"block": Block()}, None),
        ({"block": Block(inner=lambda x: x / 0)}, ("1.inner", "forward", "in its output")),
        ({"block": Block(inner=lambda x: (x * 0).log())}, ("1.inner", "forward", "in its output")),
        ({"block": Block(before=lambda x: x * math.nan)}, ("1", "forward", "in the input of 1.inner")),
        ({"block": Block(), "x": math.inf}, ("", "forward", "in the input of the model")),
        ({"block": Block(inner=zero_root)}, ("1.inner", "backward", "in SqrtBackward0")),
        ({"block": Block(before=zero_root)}, ("1", "backward", "in SqrtBackward0")),
        ({"block": Block(), "loss": lambda y: zero_root(y).sum()}, ("", "backward", "in the gradient of the loss")),
    ],
)
def test_the_origin_is_named(arguments, expected):
    assert trace(**arguments) == expected


def test_a_damaged_weight_is_named():
    block = Block()
    block.linear.weight.data[0, 0] = math.nan
    assert trace(block) == ("1.linear", "forward", "from its weight")


def test_a_mask_with_negative_infinity_is_no_error():
    attention = nn.MultiheadAttention(4, 2)
    watcher = ModuleTrace({module: name for name, module in attention.named_modules()}, finds_non_finite=True)
    with watcher.installed():
        x, mask = torch.randn(3, 4), nn.Transformer.generate_square_subsequent_mask(3)
        attention(x, x, x, None, True, mask)[0].sum().backward()
    assert watcher.non_finite is None
