"""Any source of data continues where it was, through several restarts."""

from pathlib import Path

import pytest
from own_loops.forks import KILLED, Script

from outlast.errors import EXIT_OK, EXIT_STOPPED
from tests.system.programs.loops.test_resume import SETUP

GENERATORS = """
rows = torch.randn(20, 4, 4)
rng = np.random.default_rng(0)

def in_order():
    while True:
        yield from rows

def shuffled(permutation):
    while True:
        for i in permutation(len(rows)):
            yield rows[i] + torch.randn(4)

def packed(source):
    buffer = []
    while True:
        while len(buffer) < 6:
            buffer += next(source)
        random.shuffle(buffer)
        yield torch.stack([buffer.pop() for _ in range(3)])

def with_own_rng():
    while True:
        yield from (rows[i] for i in rng.permutation(len(rows)))

class OnDevice:
    def __init__(self, loader): self.loader = loader
    def __iter__(self):
        for batch in self.loader:
            yield batch.to("cpu")

class Reader:
    def __init__(self, loader): self.loader, self.batches = loader, None
    def __next__(self):
        if self.batches is None or (x := next(self.batches, None)) is None:
            self.batches = iter(OnDevice(self.loader))
            x = next(self.batches)
        return x

def through(reader):
    while True:
        yield next(reader)

class Reordered(Noisy):
    order = None
    is_shuffled = 0
    def __getitem__(self, i):
        if not self.is_shuffled:
            self.is_shuffled, self.order = 1, [*range(len(self))]
            random.Random(5).shuffle(self.order)
        return self.rows[self.order[i]]

with open("../rows.bin", "wb") as file:
    file.write(torch.randn(50, 4, 4).numpy().tobytes())
"""
WORKERS = "num_workers=2, multiprocessing_context='fork'"
SOURCES = {  # the code before the loops, at the top of an epoch, and for a batch
    "generator": ("source = in_order()", "pass", "next(source)"),
    "generator that was started": ("source = in_order()\nnext(source)", "next(source)", "next(source)"),
    "shuffled by torch": ("source = shuffled(torch.randperm)", "pass", "next(source) + next(source)"),
    "shuffled by NumPy": ("source = shuffled(np.random.permutation)", "np.random.rand()", "next(source)"),
    "own RNG": ("source = with_own_rng()", "rng.random()", "next(source) + next(source)"),
    "nested, with a buffer": ("inner = in_order()\nsource = packed(inner)", "random.random()", "next(source)"),
    "made in each epoch": ("pass", "source = shuffled(torch.randperm)", "next(source)"),
    "in a dictionary": ("sources = {'train': in_order()}", "pass", "next(sources['train'])"),
    "list": ("source = iter([*torch.randn(30, 4, 4)])", "pass", "next(source)"),
    "wrappers": (
        "source = enumerate(zip(in_order(), itertools.count(3, 2)))",
        "pass",
        "(z := next(source))[1][0] + z[0]",
    ),
    "wrapped variable": (
        "inner = in_order()\nsource = enumerate(inner)",
        "pass",
        "(z := next(source))[1] + (z[0] == 11)",
    ),
    "variable in a generator": (
        "order = iter(range(30))\nsource = (rows[i % 20] for i in order)",
        "pass",
        "next(source)",
    ),
    "rates": ("rates = (0.1 / n for n in itertools.count(1))", "pass", "rows[0] * next(rates)"),
    "file": (
        "file = open('../rows.bin', 'rb')",
        "pass",
        "torch.frombuffer(bytearray(file.read(64)), dtype=torch.float32).view(4, 4)",
    ),
    "loader's generator": ("pass", "source = iter(OnDevice(loader))", "next(source)"),
    "created at its first use": ("source = Reader(loader)", "pass", "next(source)"),
    "loader made in each epoch": ("pass", f"source = iter(DataLoader(Noisy(24), 4, True, {WORKERS}))", "next(source)"),
    "list in a worker": ("pass", f"source = iter(DataLoader(Reordered(24), 4, {WORKERS}))", "next(source)"),
}


def finish_after_faults(script: Script) -> str:
    """Interrupt three of a script's four epochs of six steps, compare its result, and return its output."""
    outcomes = [
        script.run(3, fault_after=6),
        script.run(3, fault_after=6, stops=True),
        script.run(3, fault_after=9),
        script.run(3),
    ]
    output = "".join(each.output for each in outcomes)
    assert [each.code for each in outcomes] == [KILLED, EXIT_STOPPED, KILLED, EXIT_OK], output
    assert outcomes[-1].result == script.expected and "warning" not in output, output
    assert output.count("verified the resume") == 3, output
    return output


@pytest.mark.parametrize("name", SOURCES)
def test_a_source_that_the_loops_body_reads_continues(tmp_path: Path, name: str) -> None:
    before, at_epoch, batch = SOURCES[name]
    loops = f"for epoch in range(4):\n    {at_epoch}\n    for _ in range(6):\n        update({batch})\nfinish(model)"
    finish_after_faults(Script(tmp_path, f"{SETUP}{GENERATORS}\n{before}\n{loops}"))


@pytest.mark.parametrize("source", ["shuffled(torch.randperm)", "packed(in_order())", "iter(torch.randn(24, 4, 4))"])
def test_a_source_that_outlives_the_loop_which_reads_it_continues(tmp_path: Path, source: str) -> None:
    loops = "for epoch in range(4):\n    for x in itertools.islice(source, 6):\n        update(x)\nfinish(model)"
    finish_after_faults(Script(tmp_path, f"{SETUP}{GENERATORS}\nsource = {source}\n{loops}"))


def test_a_loader_that_is_the_header_of_a_functions_loop_may_be_made_in_each_epoch(tmp_path: Path) -> None:
    text = f"""{SETUP}
def train_epoch():
    data = Noisy(24)
    loader = DataLoader(data, 4, shuffle=True, {WORKERS})
    for x in loader:
        update(x)
for epoch in range(4):
    train_epoch()
finish(model)
"""
    finish_after_faults(Script(tmp_path, text))


def test_a_loader_may_show_its_dataset_only_while_it_begins_a_pass(tmp_path: Path) -> None:
    text = f"""{SETUP}
class OverIndices(DataLoader):
    is_beginning = False
    def __init__(self, rows):
        self.rows = rows
        super().__init__([*range(len(rows))], 4, shuffle=True, collate_fn=lambda indices: rows[indices])
    def __iter__(self):
        self.is_beginning = True
        iterator = super().__iter__()
        self.is_beginning = False
        return iterator
    def __getattribute__(self, name):
        return super().__getattribute__("rows" if name == "dataset" and not self.is_beginning else name)

source = OverIndices(torch.randn(24, 4))
for epoch in range(4):
    for x in source:
        update(x)
finish(model)
"""
    finish_after_faults(Script(tmp_path, text))


def test_a_loaders_iterator_may_be_in_a_dictionary_with_any_keys(tmp_path: Path) -> None:
    text = f"""{SETUP}
import enum
Key = enum.Enum("Key", "FACTOR BATCHES LAST")
state = {{Key.FACTOR: 1.0}}
for epoch in range(4):
    state[Key.BATCHES] = iter(loader)
    for _ in range(6):
        state[Key.LAST] = next(state[Key.BATCHES])
        state[Key.FACTOR] *= 0.9
        update(state[Key.LAST], state[Key.FACTOR])
finish(model)
"""
    finish_after_faults(Script(tmp_path, text))


def test_a_generator_that_is_made_in_an_epoch_without_a_checkpoint_gets_no_warning(tmp_path: Path) -> None:
    loops = "for epoch in range(9):\n    source = in_order()\n    for _ in range(3):\n        update(next(source))"
    script = Script(tmp_path, f"{SETUP}{GENERATORS}\n{loops}\nfinish(model)")
    outcome = script.run(100)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output


def test_a_generator_that_reads_a_loader_indirectly_is_not_advanced_as_well(tmp_path: Path) -> None:
    loop = "source = through(Reader(loader))\nfor step in range(12):\n    update(next(source))\nfinish(model)"
    script = Script(tmp_path, f"{SETUP}{GENERATORS}\n{loop}")
    script.run(3, fault_after=6)
    outcome = script.run(3)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output


def test_a_generator_keeps_its_order_through_more_draws_than_are_logged(tmp_path: Path) -> None:
    text = f"""{SETUP}
def noisy(rows):
    while True:
        for i in torch.randperm(len(rows)):
            yield rows[i] + torch.randn(4)
source = noisy(torch.randn(200, 4, 4))
for step in range(380):
    update(next(source))
finish(model)
"""
    script = Script(tmp_path, text)
    for fault_after in (350, 20):
        assert script.run(1000, fault_after=fault_after, stops=True).code == EXIT_STOPPED
    outcome = script.run(1000)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output
