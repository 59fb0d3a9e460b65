"""Iterators that wrap others, that training replaces, or that a thread fills continue without the slow way."""

from pathlib import Path

import pytest
from own_loops.forks import KILLED, Script

from outlast.errors import EXIT_REFUSED
from tests.system.programs.loops.test_data_sources import GENERATORS, finish_after_faults
from tests.system.programs.loops.test_resume import SETUP

HELPERS = """
import csv, gzip, queue, threading

def take():
    global source
    try:
        return next(source)
    except StopIteration:
        source = make()
        return next(source)

def one_epoch(data, *factors, length=5):
    for i in torch.randperm(len(data))[:length]:
        yield data[i] * sum(factors, 1) + torch.randn(4)

class Epochs:
    def __iter__(self):
        yield from one_epoch(rows)

class Prefetcher(threading.Thread):
    def __init__(self, items):
        super().__init__(daemon=True)
        self.items, self.queue = items, queue.Queue(2)
        self.start()
    def run(self):
        for item in self.items:
            self.queue.put(item)
        self.queue.put(None)
    def __iter__(self):
        return self
    def __next__(self):
        if (item := self.queue.get()) is None:
            raise StopIteration
        return item

def forever(loader):
    while True:
        yield from loader

def halves(loader):
    for batch in forever(loader):
        yield from batch.split(2)

def parse(line):
    return rows[int(line.split(",")[0]) % 20] * float(line.split(",")[0])**0.1

steady = DataLoader(rows.view(-1, 4)[:28], 4, shuffle=True, generator=torch.Generator())
for name, size in (("../long.txt", 40), ("../short0.txt", 5), ("../short1.txt", 7)):
    with open(name, "w", newline="") as out:
        out.writelines(f"{size + n},{'é' * 37 * n}{chr(13) * (n % 2)}\\n" for n in range(size))
with gzip.open("../long.gz", "wb") as out, open("../long.txt", "rb") as original:
    out.write(original.read())
"""


def check_source(directory: Path, before: str, batch: str, inner_loop: str = "for _ in range(6)") -> None:
    loops = f"for epoch in range(4):\n    {inner_loop}:\n        update({batch})\nfinish(model)"
    output = finish_after_faults(Script(directory, f"{SETUP}{GENERATORS}{HELPERS}\n{before}\n{loops}"))
    assert "reading the data again" not in output, output


def test_a_generator_that_the_innermost_loop_replaces_continues(tmp_path: Path) -> None:
    check_source(tmp_path, "make = lambda: one_epoch(rows, 1, 2, length=4)\nsource = make()", "take()")


MUTUAL = """
class Stage:
    def __init__(self, items, consumer=None):
        self.items, self.consumer = items, consumer
        self.source = Stage(items, self) if consumer is None else None
    def __iter__(self):
        return self
    def __next__(self):
        return next(self.source or self.items)

class Lazy:
    stage = None
    def __call__(self):
        self.stage = self.stage or Stage(forever(steady))
        return next(self.stage)

lazy = Lazy()
"""


def test_wrappers_that_refer_to_each_other_continue(tmp_path: Path) -> None:
    check_source(tmp_path, MUTUAL, "lazy()")


LAZY_LOADER = """
class Remembering(DataLoader):
    def __iter__(self):
        self.latest = super().__iter__()
        return self.latest

class Noise:
    def __call__(self):
        if not hasattr(self, "loader"):
            self.loader = LOADER
            self.batches = iter(self.loader)
        try:
            return next(self.batches)
        except StopIteration:
            self.batches = iter(self.loader)
            return next(self.batches)

noise = Noise()
"""


@pytest.mark.parametrize(
    "loader",
    [
        "Remembering(Noisy(20), 4, shuffle=True)",
        "DataLoader(Noisy(28), 4, True, num_workers=1, persistent_workers=True, multiprocessing_context='fork')",
    ],
)
def test_a_loader_that_the_first_step_creates_continues(tmp_path: Path, loader: str) -> None:
    check_source(tmp_path, LAZY_LOADER.replace("LOADER", loader), "x + noise()", "for x in loader")


def test_such_a_loader_that_cannot_be_stored_is_lost_only_if_a_pass_spans_steps(tmp_path: Path) -> None:
    before = LAZY_LOADER.replace("LOADER", "DataLoader([*torch.eye(4).repeat(5, 1)], 4, True, collate_fn=torch.stack)")
    text = f"{SETUP}{before}\nfor step in range(12):\n    update(noise())\nfinish(model)"
    outcome = Script(tmp_path, text).run(3)
    assert outcome.code == EXIT_REFUSED and "can't be stored: noise.loader" in outcome.output, outcome.output

    (harmless := tmp_path / "harmless").mkdir()
    text = text.replace("    self.batches = iter(self.loader)", "self.batches = iter(self.loader)", 1)  # at each call
    script = Script(harmless, text)
    assert script.run(3, fault_after=5).code == KILLED
    assert script.run(3).result == script.expected
