"""Further iterators, and further data that needs the slow way."""

from pathlib import Path

import pytest
from own_loops.forks import Script

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.programs.loops import verification
from tests.system.programs.loops.test_data_sources import GENERATORS, WORKERS, finish_after_faults
from tests.system.programs.loops.test_iterators import HELPERS, check_source
from tests.system.programs.loops.test_resume import EPOCHS, SETUP
from tests.system.programs.loops.test_slow_way import (
    DATASETS,
    IN_BODY,
    IN_HEADER,
    PERSISTENT,
    SLOW_WAY,
    check_slow_way,
)
from tests.system.programs.loops.test_verification import ENTROPY, interrupt

REPLACED = {  # what `make` returns, and the code for a batch
    "list": ("iter(batches)", "take()"),
    "new list": ("iter(random.sample(batches, 5))", "take()"),
    "tensor": ("iter(torch.randperm(7))", "rows[take()]"),
    "method": ("iter(Epochs())", "take()"),
    "expression": ("(rows[i] + torch.randn(4) for i in np.random.permutation(7))", "take()"),
    "wrappers": ("enumerate(zip(one_epoch(rows), reversed(batches)))", "(z := take())[0] + z[1][0] * z[1][1]"),
    "library's generator": ("iter(sampler)", "rows[take()]"),
    "part of another": ("(x for _, x in zip(range(5), stream))", "take()"),
    "numbered loader": ("enumerate(steady)", "(z := take())[0] + z[1]"),
    "file": ("open(f'../short{random.randrange(2)}.txt')", "parse(take())"),
}
KEPT = {  # the iterator, and the code for a batch
    "cycle": ("itertools.cycle([0, 1, 0, 0, 2])", "rows[next(source)]"),
    "cycled generator": ("itertools.cycle(one_epoch(rows, length=8))", "next(source)"),
    "cycled loader": ("itertools.cycle(DataLoader(Noisy(36), 4, shuffle=True))", "next(source)"),
    "cycled workers": (f"itertools.cycle(DataLoader(Noisy(36), 4, True, {WORKERS}))", "next(source)"),
    "chain": ("itertools.chain(one_epoch(rows), rows[:4], one_epoch(rows, length=20))", "next(source)"),
    "chain of generators": ("itertools.chain.from_iterable(one_epoch(rows) for _ in range(9))", "next(source)"),
    "chain of loaders": ("itertools.chain.from_iterable(itertools.repeat(steady))", "next(source)"),
    "slice of a cycle": ("enumerate(itertools.islice(itertools.cycle(rows[:5]), 99))", "sum(next(source))"),
    "numbered generator": ("enumerate(forever(steady))", "sum(next(source))"),
    "parts of batches": ("halves(DataLoader(Noisy(40), 8, shuffle=True))", "next(source)"),
    "text file": ("open('../long.txt')\nnext(source)", "parse(next(source))"),
    "compressed file": ("gzip.open('../long.gz', 'rt')", "parse(next(source))"),
    "table": ("csv.DictReader(open('../long.txt'))", "parse(next(source)['40'])"),
    "thread": ("Prefetcher(forever(steady))", "next(source)"),
    "thread without a loader": ("Prefetcher(in_order())", "next(source)"),
}


@pytest.mark.parametrize("name", REPLACED)
def test_an_iterator_that_the_innermost_loop_replaces_continues(tmp_path: Path, name: str) -> None:
    made, batch = REPLACED[name]
    data = "batches, stream, sampler = [*rows[:7]], in_order(), torch.utils.data.SubsetRandomSampler(range(7))"
    check_source(tmp_path, f"{data}\nmake = lambda: {made}\nsource = make()", batch)


@pytest.mark.parametrize("name", KEPT)
def test_an_iterator_that_is_kept_continues(tmp_path: Path, name: str) -> None:
    source, batch = KEPT[name]
    check_source(tmp_path, f"source = {source}", batch)


@pytest.mark.parametrize(
    ("before", "inner_loop", "batch"),
    [
        ("", "for x in Prefetcher(DataLoader(rows.view(-1, 4)[:24], 4, shuffle=True))", "x"),
        (f"loader = DataLoader(Noisy(24), 4, True, {WORKERS})", "for x in Prefetcher(loader)", "x"),
        ("other = itertools.cycle(DataLoader(Noisy(36), 4, True))", "for x, y in zip(loader, other)", "x + y"),
        ("file = open('../long.txt')", "for line in itertools.islice(file, 6)", "parse(line)"),
    ],
)
def test_an_iterator_in_a_header_continues(tmp_path: Path, before: str, inner_loop: str, batch: str) -> None:
    check_source(tmp_path, before, batch, inner_loop)


@pytest.mark.parametrize("place", ["source", "sources['train']", "sources_in_list[0]", "holder.source"])
def test_a_function_may_make_its_generator_at_its_first_use(tmp_path: Path, place: str) -> None:
    text = f"""{SETUP}{GENERATORS}{HELPERS}
def main():
    source, sources, sources_in_list, holder = None, {{"train": None}}, [None], Epochs()
    holder.source = None
    for step in range(24):
        if {place} is None or (x := next({place}, None)) is None:
            {place} = one_epoch(rows)
            x = next({place})
        update(x)
main()
finish(model)
"""
    finish_after_faults(Script(tmp_path, text))


def test_a_generator_that_only_some_epochs_make_continues(tmp_path: Path) -> None:
    loops = "for epoch in range(4):\n    if epoch % 3 == 0:\n        source = one_epoch(rows, length=20)\n"
    finish_after_faults(Script(tmp_path, f"{SETUP}{GENERATORS}{HELPERS}\n{loops}    {IN_BODY}\nfinish(model)"))


NEXT_OF_LOADER = "source = iter(loader)\nmake = lambda: iter(loader)\nnext(source)"
SLOW = {  # the code before the loops, and the inner loop
    "worker": (f"source = iter(DataLoader(Mosaic(96), 4, shuffle=True, {WORKERS}))", IN_BODY),
    "persistent workers": (f"loader = DataLoader(Mosaic(24), 4, shuffle=True, {PERSISTENT})", IN_HEADER),
    "native state": ("loader = DataLoader(Native(24), 4, shuffle=True)", IN_HEADER),
    "native state and a look": ("loader = DataLoader(Native(24), 4, shuffle=True)\nnext(iter(loader))", IN_HEADER),
    "numbered": (
        f"loader = DataLoader(Mosaic(24), 4, shuffle=True, {PERSISTENT})",
        "for i, x in enumerate(loader):\n        update(x + i)",
    ),
    "generator": (f"source = forever(DataLoader(Mosaic(28), 4, True, {PERSISTENT}))\nnext(source)", IN_BODY),
    "replaced": (
        f"loader = DataLoader(Mosaic(28), 4, True, {PERSISTENT})\n{NEXT_OF_LOADER}",
        "for _ in range(6):\n        update(take())",
    ),
    "thread": (
        f"loader = DataLoader(Noisy(24), 4, shuffle=True, {PERSISTENT})",
        "for x in Prefetcher(loader):\n        update(x)",
    ),
}


@pytest.mark.parametrize("name", SLOW)
def test_the_slow_way_restores_what_depends_on_all_earlier_reads(tmp_path: Path, name: str) -> None:
    check_slow_way(tmp_path, *SLOW[name])


def needing_slow_way(directory: Path) -> Script:
    loops = f"for epoch in range(4):\n    {IN_HEADER}\nfinish(model)"
    return Script(directory, f"{DATASETS}\nloader = DataLoader(Native(24), 4, shuffle=True)\n{loops}")


def test_the_last_batches_show_the_need_for_the_slow_way(tmp_path: Path) -> None:
    script = needing_slow_way(tmp_path)
    interrupt(script, 12, stops=True)
    outcome = script.run(100)
    assert outcome.result == script.expected and SLOW_WAY in outcome.output, outcome.output


def test_the_slow_way_has_a_time_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = needing_slow_way(tmp_path)
    interrupt(script, 8, stops=True)
    with monkeypatch.context() as patch:
        patch.setattr(verification, "MAX_SLOW_WAY_S", 0.0)
        outcome = script.run(100)
    assert outcome.code == EXIT_REFUSED and outcome.output.count("gave up") == 1, outcome.output
    assert script.run(100).result == script.expected


@pytest.mark.parametrize("dataset", ["Mosaic", "Curriculum"])
def test_a_dataset_that_depends_on_saved_values_is_not_taken_for_other_data(tmp_path: Path, dataset: str) -> None:
    text = f"""{DATASETS}
class Curriculum(Noisy):
    def __getitem__(self, i):
        return super().__getitem__(i) + step
loader, step = DataLoader({dataset}(24), 4, shuffle=True), 0
for epoch in range(3):
    for x in loader:
        update(x)
        step += 1
finish(model)
"""
    script = Script(tmp_path, text)
    interrupt(script, 6, stops=True)
    outcome = script.run(100)
    assert outcome.result == script.expected and "warning" not in outcome.output, outcome.output


@pytest.mark.parametrize("step", [6, 8])
def test_data_that_differs_from_itself_takes_the_slow_way_only_once(tmp_path: Path, step: int) -> None:
    collate = f"collate_fn=lambda rows: torch.stack(rows) + 100 * torch.tensor([{ENTROPY} for _ in range(4)])"
    script = Script(tmp_path, EPOCHS.replace("shuffle=True", f"shuffle=True, {WORKERS}, {collate}"))
    interrupt(script, step, stops=True)
    outcome = script.run(100, fault_after=5, stops=True)
    assert outcome.code == EXIT_STOPPED and outcome.output.count(SLOW_WAY) == 1, outcome.output
    outcome = script.run(100)
    assert outcome.code == EXIT_OK and SLOW_WAY not in outcome.output, outcome.output
