"""Compiled autograd is rejected by name, but only if it captures a backward pass."""

from pathlib import Path

import pytest
import torch
import torch._dynamo

import outlast


def train(directory: Path, compiles_backward: bool) -> None:
    model = torch.nn.Linear(8, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with torch._dynamo.config.patch(compiled_autograd=True):
        forward = torch.compile(model, backend="aot_eager")
        both_passes = torch.compile(lambda x: model(x).sum().backward(), backend="aot_eager")
        with outlast.run(str(directory), model, optimizer, steps=2, microbatches=2, exact=False) as run:
            for step in run:
                for _ in step:
                    if compiles_backward:
                        both_passes(torch.randn(4, 8))
                    else:
                        forward(torch.randn(4, 8)).sum().backward()
                optimizer.step()


def test_compiled_autograd_is_rejected_where_it_is_used(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        train(tmp_path / "backward", compiles_backward=True)
    assert "compiled_autograd = False" in capsys.readouterr().err
    train(tmp_path / "forward", compiles_backward=False)
