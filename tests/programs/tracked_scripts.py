"""An epoch loop with places for a test's own lines, run as a module of its own in this process."""

import runpy
import textwrap
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from outlast.errors import EXIT_STOPPED

TEMPLATE = """
import collections, copy, itertools, os, random, signal, sys, time, types
import numpy as np, torch, outlast
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, WeightedRandomSampler

class Rows(Dataset):
    def __init__(self):
        self.x = torch.randn(8, 3)
    def __len__(self):
        return len(self.x)
    def __getitem__(self, index):
        return self.x[index]

class Meter:
    def __init__(self):
        self.total = 0.0

def main():
    torch.manual_seed(0)
    model, dataset = nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1)), Rows()
    optimizer, loader, others = torch.optim.SGD(model.parameters(), 0.05, 0.5), DataLoader(dataset, 2), []
{setup}
    with outlast.run(FOLDER, model, optimizer, *others, data=loader, epochs=3, **OPTIONS) as run:
{entered}
        for epoch in run.epochs():
{head}
            for i, step in epoch.steps():
                optimizer.zero_grad()
{top}
                for x in step:
                    loss = (model(x) - 1).square().mean()
{microbatch}
                    loss.backward()
                optimizer.step()
{update}
                if step == STOP:
                    os.kill(os.getpid(), signal.SIGTERM)
{tail}
    return repr([[p.tolist() for p in model.parameters()], {result}])
"""
DEPTHS = {"setup": 1, "entered": 2, "head": 3, "top": 4, "microbatch": 5, "update": 4, "tail": 3, "result": 0}


def train(folder: Path, lines: dict[str, str], stop: int = 0, **options: Any) -> str:
    """Run the loop of 12 steps with some lines, and return its weights and its `result` as text."""
    parts = {place: textwrap.indent(text, "    " * DEPTHS[place]) for place, text in lines.items()}
    folder.mkdir(exist_ok=True)
    (file := folder / "train.py").write_text(TEMPLATE.format_map(defaultdict(str, parts)) + "RESULT = main()\n")
    return runpy.run_path(str(file), {"FOLDER": folder, "STOP": stop, "OPTIONS": options}, "script")["RESULT"]


def train_until(folder: Path, lines: dict[str, str], stop: int, **options: Any) -> None:
    """Run the loop until it is stopped after a step."""
    with pytest.raises(SystemExit, match=str(EXIT_STOPPED)):
        train(folder, lines, stop, **options)
