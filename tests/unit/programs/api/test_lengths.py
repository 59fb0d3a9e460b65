"""A run's loops have the lengths of the loader and the ranges that they replace, also after a restart."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset
from tqdm import tqdm

import outlast

ROWS: Any = torch.linspace(-1, 1, 20).view(10, 2)


class Stream(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        return iter(ROWS)


class SizedStream(Stream):
    def __len__(self) -> int:
        return len(ROWS)


class Crash(Exception):
    pass


def train(directory: Path, dataset: Any, crashes_in: int = 0, **options: Any) -> dict[int, tuple[Any, ...]]:
    """Return the totals that progress bars show in each step for the run, its epochs and the epoch's steps."""
    torch.manual_seed(0)
    model, loader, totals = torch.nn.Linear(2, 1), DataLoader(dataset, batch_size=2), {}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options |= {"data": loader, "microbatches": 2, "checkpoint_every": 1, "untracked": ["totals"]}
    with suppress(Crash), outlast.run(str(directory), model, optimizer, **options) as run:
        assert run and run.epochs()
        for epoch in (epochs := tqdm(run.epochs())):
            for _, step in (steps := tqdm(epoch.steps())):
                if step == crashes_in:
                    raise Crash
                for x in step:
                    model(x).square().mean().backward()
                optimizer.step()
                totals[int(step)] = tqdm(run).total, epochs.total, steps.total
    return totals


@pytest.mark.parametrize(
    ("dataset", "options", "expected"),
    [
        (ROWS, {"epochs": 2}, (6, 2, 3)),
        (ROWS, {"steps": 7}, (7, 3, 3)),
        (SizedStream(), {"epochs": 2}, (6, 2, 3)),
        (Stream(), {"epochs": 2}, (None, 2, None)),
    ],
)
def test_lengths_are_the_same_after_a_restart(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], dataset: Any, options: dict[str, int], expected: tuple[Any, ...]
) -> None:
    first, resumed = train(tmp_path, dataset, crashes_in=6, **options), train(tmp_path, dataset, **options)
    assert min(resumed) > 1 and {*first.values(), *resumed.values()} == {expected}
    assert "warning" not in "".join(capsys.readouterr())


def test_enumerate_around_a_progress_bar_gets_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run(str(tmp_path), model, optimizer, steps=2) as run:
        for _, step in enumerate(tqdm(run)):
            for _ in step:
                model(ROWS).sum().backward()
            optimizer.step()
    assert "enumerate() around the run's loop" in "".join(capsys.readouterr())
