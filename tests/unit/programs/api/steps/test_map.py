"""`step.map` in one process."""

import numpy as np
import pytest
import torch

import outlast
from outlast.programs.api.steps import items as items_module


def train(tmp_path, top=lambda step: None, inside=lambda step: None, steps=1):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters())
    found = []
    with outlast.run(str(tmp_path), model, optimizer, steps=steps) as run:
        for step in run:
            found.append(top(step))
            for _ in step:
                inside(step)
                model(torch.ones(2)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return found


def test_results_equal_those_of_a_list_comprehension(tmp_path):
    def function(i):
        return {"text": "é" * i, "pair": (i, None), "tensor": torch.arange(i), "array": np.ones(i), 3: [1.5]}

    (found,) = train(tmp_path, lambda step: step.map(function, iter(range(3))))
    assert repr(found) == repr([function(i) for i in range(3)])
    assert train(tmp_path / "empty", lambda step: step.map(function, [])) == [[]]


def test_each_item_call_and_step_has_its_own_random_numbers_and_no_gradient(tmp_path):
    def draw(_):
        assert not torch.is_grad_enabled()
        return torch.rand(()).item()

    found = train(tmp_path, lambda step: step.map(draw, "ab") + step.map(draw, "ab") + [torch.rand(()).item()], steps=2)
    assert len({*found[0], *found[1]}) == 10


@pytest.mark.parametrize(
    ("where", "call", "message"),
    [
        ("inside", lambda step: step.map(str, [1]), "inside its microbatch loop"),
        ("top", lambda step: step.map(str, range(10**9)), "1,000,000,000 items"),
        ("top", lambda step: step.map(lambda _: (i for i in "a"), [1]), "the result of item 0"),
        ("top", lambda step: step.map(lambda _: step._loop.objects.model.bias.add_(1), [1]), "changed during item 0"),
        ("top", lambda step: step.map(torch.zeros, [1, 2**19]), "item 1 of step.map has 2 MiB"),
    ],
)
def test_mistakes_are_rejected_in_one_line(tmp_path, capsys, monkeypatch, where, call, message):
    monkeypatch.setattr(items_module, "MAX_RESULT_BYTES", 1 << 20)
    with pytest.raises(SystemExit) as raised:
        train(tmp_path, **{where: call})
    assert raised.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
