"""A step doesn't repeat work for each microbatch, or do any that only a peer would need."""

from pathlib import Path
from unittest import mock

import torch
from torch import nn

import outlast
from outlast.programs.api.state import loop_state
from outlast.programs.state.tensor_inventory import ModuleTree


def count_calls_in_a_step(run_dir: Path, function: mock.Mock, microbatches: int) -> int:
    """Return how often a function is called from the start of a step without any periodic check to the next one."""
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    counts = []
    with outlast.run(str(run_dir), model, optimizer, steps=7, microbatches=microbatches) as run:
        for step in run:
            counts.append(function.call_count)
            for microbatch in step:
                microbatch.backward(model(torch.randn(4, 2)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    return counts[-1] - counts[-2]


def test_further_microbatches_do_not_walk_the_modules(tmp_path: Path) -> None:
    with mock.patch.object(ModuleTree, "submodules", autospec=True, side_effect=ModuleTree.submodules) as walk:
        assert count_calls_in_a_step(tmp_path / "a", walk, 2) == count_calls_in_a_step(tmp_path / "b", walk, 4)


def test_a_lone_rank_does_not_describe_its_updates(tmp_path: Path) -> None:
    with mock.patch.object(loop_state, "numeric_leaves", wraps=loop_state.numeric_leaves) as describe:
        assert count_calls_in_a_step(tmp_path, describe, 1) == 0
