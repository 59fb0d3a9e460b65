"""A script's loaders give the plain script's batches and RNG states, also after a restart at any step."""

import enum
import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Protocol

import pytest
import torch
from cases import by_check
from loader_scripts import (
    LOADERS,
    SCRIPTS,
    LazySampler,
    Loops,
    LossyStream,
    Noisy,
    StatefulStream,
    check_resumes,
    forever,
    in_epochs,
    prefetched,
    run,
)
from torch.utils.data import DataLoader
from tqdm import tqdm

from outlast.programs.data.positions.inputs import MAX_DRAWS
from outlast.programs.data.positions.loader_positions import LoaderPositions
from outlast.programs.data.positions.readers import members_of

Capture = pytest.CaptureFixture[str]
# The order that an idle loader's sampler has left behind is one of the values that the caller restores.
PAIRS = [pair for pair in itertools.product(LOADERS, SCRIPTS) if pair != ("in_place", "with_validation")]


def one_loop(wrap: Callable[[Any], Iterable[Any]]) -> Callable[..., None]:
    def script(loops: Loops, make: Callable[[], Any]) -> None:
        for item in loops(0, wrap(make())):
            loops.step(item)

    return script


def next_of(wrap: Callable[[Any], Iterator[Any]], num_steps: int = 20) -> Callable[..., None]:
    def script(loops: Loops, make: Callable[[], Any]) -> None:
        batches = wrap(make())
        for _ in loops(0, range(num_steps)):
            loops.step(next(batches))

    return script


def resume_after(step: int, script: Callable[..., None], make: Callable[[], Any]) -> bool:
    """Return whether the three steps after a restart are the plain script's."""
    plain = run(script, make, is_plain=True).steps
    (checkpoint,) = run(script, make, saves=step.__eq__).checkpoints
    return run(script, make, start=checkpoint, max_steps=3).steps == plain[step : step + 3]


def cycled(loader: Any) -> Iterable[Any]:
    return itertools.islice(itertools.cycle(loader), 20)


def filtered(loader: Any) -> Iterable[Any]:
    return (batch for batch in loader if batch[0, 0] % 3)


@pytest.mark.parametrize(("loader", "script"), PAIRS[:: by_check(13, release=5, full=1)])
def test_a_restart_at_any_step_changes_no_bit(loader: str, script: str, capsys: Capture) -> None:
    check_resumes(SCRIPTS[script], partial(LOADERS[loader], 13, batch_size=2))
    assert "warning" not in capsys.readouterr().out


@pytest.mark.parametrize(
    ("script", "loader"),
    [
        (one_loop(lambda loader: enumerate(tqdm(loader, disable=False))), "shuffled"),
        (one_loop(iter), "accelerate"),
        (next_of(forever, 250), "accelerate"),
        (next_of(forever, 250), "endless"),
        (next_of(iter, 100), "torchdata"),
    ],
)
def test_a_restart_reads_only_a_few_batches_again(script: Any, loader: str, capsys: Capture) -> None:
    assert resume_after(90, script, partial(LOADERS[loader], 100, batch_size=1))
    assert Noisy.num_reads <= 3 + 4
    assert "warning" not in capsys.readouterr().out


@pytest.mark.parametrize(("stream", "is_state_used"), [(StatefulStream, True), (LossyStream, False)])
def test_a_stream_resumes_from_its_own_state_if_that_is_exact(stream: Any, is_state_used: bool) -> None:
    assert resume_after(110, one_loop(iter), lambda: DataLoader(stream(120)))
    assert (Noisy.num_reads < 40) == is_state_used


def test_a_loaded_state_of_a_stream_does_not_reach_its_next_pass(capsys: Capture) -> None:
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_dict({"x": range(40)})
    assert resume_after(38, next_of(forever, 45), lambda: DataLoader(rows.to_iterable_dataset(2)))
    assert "warning" not in capsys.readouterr().out


@pytest.mark.parametrize("wrap", [cycled, filtered])
def test_a_wrapper_that_keeps_or_filters_batches_gets_them_all_again(wrap: Any, capsys: Capture) -> None:
    check_resumes(one_loop(wrap), lambda: DataLoader(Noisy(24, is_random=False), 2, shuffle=True))
    assert "warning" not in capsys.readouterr().out


def prefetched_separately(first: Any, second: Any) -> Iterable[Any]:
    return zip(prefetched(first), prefetched(second), strict=False)


def prefetched_together(first: Any, second: Any) -> Iterable[Any]:
    pairs = (torch.cat(pair) for _ in range(3) for pair in zip(first, second, strict=False))
    return itertools.islice(prefetched(pairs), 17)


@pytest.mark.parametrize("wrap", [prefetched_separately, prefetched_together])
def test_two_equal_loaders_that_are_read_ahead_keep_their_last_batches(wrap: Any, capsys: Capture) -> None:
    check_resumes(in_epochs(wrap), partial(LOADERS["shuffled"], 13, batch_size=2))
    assert "warning" not in capsys.readouterr().out


def test_an_iterator_that_is_created_on_first_use_continues() -> None:
    def script(loops: Loops, make: Callable[[], Any]) -> None:
        loader = make()
        batches = None
        for _ in loops(0, range(12)):
            batches = iter(loader) if batches is None else batches
            loops.step(next(batches))

    assert resume_after(5, script, partial(LOADERS["shuffled"], 13))


def test_a_script_may_skip_a_batch_that_fails() -> None:
    class Failing(Noisy):
        def __getitem__(self, index: int) -> torch.Tensor:
            if index % 4 == 3:
                raise OSError
            return super().__getitem__(index)

    def script(loops: Loops, make: Callable[[], Any]) -> None:
        batches = iter(make())
        for _ in loops(0, range(12)):
            try:
                loops.step(next(batches))
            except OSError:
                loops.step()

    check_resumes(script, lambda: DataLoader(Failing(12), shuffle=True))


@pytest.mark.parametrize("wrap", [cycled, filtered])
def test_such_a_wrapper_gets_them_with_the_random_numbers_that_they_first_had(wrap: Any) -> None:
    check_resumes(one_loop(wrap), partial(LOADERS["shuffled"], 13), every=4)


@pytest.mark.parametrize(
    ("wrap", "length", "is_lost"),
    [(itertools.cycle, MAX_DRAWS + 9, True), (itertools.cycle, MAX_DRAWS - 9, False), (iter, MAX_DRAWS + 9, False)],
)
def test_kept_batches_are_lost_if_their_random_numbers_are(wrap: Any, length: int, is_lost: bool) -> None:
    script = one_loop(lambda loader: itertools.islice(wrap(loader), length))
    loops = run(script, partial(LOADERS["shuffled"], length), saves=(length - 1).__eq__)
    assert loops.positions is not None and len(loops.checkpoints) == 1
    names = [f"the DataLoader of Noisy with {length} samples (batch size 1)"]
    assert [*loops.positions.lost_values()] == (names if is_lost else [])


@pytest.mark.parametrize("script", [one_loop(iter), next_of(iter, 9)])
@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_restart_compares_the_batches_that_it_reads_again(script: Any, is_seeded: bool) -> None:
    class Sampler(LazySampler):
        def __iter__(self) -> Iterator[int]:
            return iter((random if is_seeded else random.SystemRandom()).sample(range(10**9), len(self)))

    class Numbered(Noisy):
        def __getitem__(self, index: int) -> Any:
            # Integers are hashed exactly. The hash of floats ignores rounding, so two random ones often share it.
            return index, super().__getitem__(index)

    def make() -> Any:
        return DataLoader(Numbered(9), sampler=Sampler(9))

    (checkpoint,) = run(script, make, saves=(5).__eq__).checkpoints
    positions = run(script, make, start=checkpoint, max_steps=1).positions
    assert positions is not None
    assert {each.found == each.expected for each in positions.rereadings} == {is_seeded}


def test_only_iterators_over_loaders_count_as_restored() -> None:
    positions = LoaderPositions()
    with positions.installed():
        loader = DataLoader(Noisy(4))
        iterators = [iter(loader), forever(loader), (number for number in range(3))]
        for iterator in iterators:
            next(iterator)
    assert [*map(positions.restores, iterators)] == [True, True, False]


def test_the_search_for_iterators_loads_no_item_of_a_lazy_dictionary() -> None:
    """transformers' `MODEL_MAPPING` is one, whose `items` imports every model, and fails if one can't be imported."""

    class Registry(dict[str, object]):
        def items(self):
            raise ImportError

    registry = Registry(loaded=iter(range(3)))
    assert members_of(registry) == [("loaded", registry["loaded"])]


def test_the_search_for_iterators_passes_an_enum_while_a_protocol_extends_iterator() -> None:
    """grain defines such a protocol. On Python 3.13, it adds `__annotations__` to each class that it examines."""

    class Restartable(Iterator[int], Protocol):
        def restart(self) -> None: ...

    class Mode(enum.Enum):
        TRAIN = "train"

    assert ("_value_", "train") in members_of(Mode.TRAIN)
