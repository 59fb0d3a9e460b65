"""A loader may be its own iterator, whose `__iter__` begins each pass. It may be the script's or a library's."""

from pathlib import Path

import pytest
from cases import in_full, in_release
from own_loops.forks import Script

from outlast.errors import EXIT_REFUSED
from tests.system.programs.loops.test_data_sources import finish_after_faults
from tests.system.programs.loops.test_resume import SETUP

LOADERS = """
import logging, sys, torch
from torch.utils.data import DataLoader

class OverGenerator:
    def __init__(self, dataset):
        self.dataset, self.data = dataset, None
        self.log = logging.StreamHandler(sys.stdout)  # an open file is an iterator too, which no resume moves
    def __iter__(self):
        self.loader = DataLoader(self.dataset, 4, shuffle=True)
        self.data = (x for x in self.loader)
        return self
    def __next__(self):
        return next(self.data)

class WithWorkers(OverGenerator):
    def __iter__(self):
        self.loader = DataLoader(self.dataset, 4, shuffle=True, num_workers=1, multiprocessing_context="fork")
        self.data = (x for x in self.loader)
        return self

class Prefetcher(OverGenerator):
    def __iter__(self):
        self.data = iter(DataLoader(self.dataset, 4, shuffle=True))
        self.ahead = next(self.data)
        return self
    def __next__(self):
        batch, self.ahead = self.ahead, next(self.data, None)
        if batch is None:
            raise StopIteration
        return batch

class CountsEpochs(OverGenerator):
    epoch = 0
    def __iter__(self):
        self.epoch += 1
        self.data = (x * self.epoch for x in DataLoader(self.dataset, 4, shuffle=True))
        return self

class WithoutLoader(OverGenerator):
    def __iter__(self):
        self.data = (self.dataset.rows[i] for i in torch.randperm(24).split(4))
        return self

class WithIndex(OverGenerator):
    def __iter__(self):
        self.order, self.index = torch.randperm(24).split(4), 0
        return self
    def __next__(self):
        if self.index == len(self.order):
            raise StopIteration
        self.index += 1
        return self.dataset.rows[self.order[self.index - 1]]
"""


def script_with(directory: Path, loaders: str, owner: str, text: str) -> Script:
    """Return a script that defines some classes, or imports them from an installed package."""
    if owner == "library":
        site = directory / "site-packages"
        site.mkdir()
        (site / "loaders.py").write_text(loaders)
        loaders = f"sys.path.append({str(site)!r})\nfrom loaders import *"
    return Script(directory, f"{SETUP}{loaders}\n{text}\nfinish(model)")


@pytest.mark.parametrize("owner", ["library", *in_full("script")])
@pytest.mark.parametrize("header", ["x in source", *in_full("i, x in enumerate(source)")])
@pytest.mark.parametrize(
    "name", ["OverGenerator", "CountsEpochs", *in_release("WithWorkers", "Prefetcher", "WithoutLoader", "WithIndex")]
)
def test_a_header_begins_the_pass_again(tmp_path: Path, owner: str, header: str, name: str) -> None:
    text = f"source = {name}(Noisy(24))\nfor epoch in range(4):\n    for {header}:\n        update(x)"
    finish_after_faults(script_with(tmp_path, LOADERS, owner, text))


@pytest.mark.parametrize("owner", ["library", *in_full("script")])
def test_a_position_that_the_header_doesnt_make_again_is_still_lost(tmp_path: Path, owner: str) -> None:
    loaders = """
import itertools
class Endless:
    def __init__(self, rows):
        self.rows, self.order = rows, itertools.permutations(range(len(rows)), 4)
    def __iter__(self):
        self.remaining = 6
        return self
    def __next__(self):
        if not self.remaining:
            raise StopIteration
        self.remaining -= 1
        return self.rows[[*next(self.order)]]
"""
    text = "source = Endless(torch.randn(24, 4))\nfor epoch in range(4):\n    for x in source:\n        update(x)"
    outcome = script_with(tmp_path, loaders, owner, text).run(3)
    assert outcome.code == EXIT_REFUSED and "source.order (holds an iterator)" in outcome.output, outcome.output
