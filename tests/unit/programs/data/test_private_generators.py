"""Generators of datasets, collate functions and samplers give the same batch in any process and in any order."""

import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset, get_worker_info

from outlast.programs.data.indexed_loader import batches

KINDS: dict[str, Callable[..., Any]] = {
    "python": random.Random,
    "numpy": np.random.default_rng,
    "legacy": np.random.RandomState,
    "torch": lambda seed: torch.Generator() if seed is None else torch.Generator().manual_seed(seed),
}
SHARED: Any = None
each_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


def draw(generator: Any) -> float:
    return torch.rand((), generator=generator).item() if isinstance(generator, torch.Generator) else generator.random()


class Samples:
    def __init__(self, *transforms: Callable[[], Any]) -> None:
        self.transforms = transforms

    def __len__(self) -> int:
        return 6

    def __getitem__(self, index: int) -> list[Any]:
        return [transform() for transform in self.transforms]


class Noise(nn.Module):
    def __init__(self, generator: Any, create: Any = None) -> None:
        super().__init__()
        self.generator, self.create = generator, create

    def forward(self, _: Any = None) -> float:
        self.generator = self.generator or self.create(getattr(get_worker_info(), "id", 0))
        return draw(self.generator)


def build(place: str, make: Any, seed: Any, workers: int = 0) -> Any:
    global SHARED
    SHARED, noise = make(seed), Noise(None, lambda worker: make(seed and seed + worker))
    transform = {
        "transform": partial(nn.Sequential(Noise(make(seed))), None),
        "global": lambda: [draw(SHARED) for _ in range(2)],
    }.get(place, noise)
    init = (lambda worker: setattr(noise, "generator", noise.create(worker))) if place == "worker" else None
    dataset: Any = Samples(transform)
    return batches(Subset(dataset, range(6)), batch_size=2, collate_fn=list, num_workers=workers, worker_init_fn=init)


def read(loader: Any, numbers: tuple[int, ...] = (0, 1, 2, 4)) -> dict[int, str]:
    found = {number: str(loader[number]) for number in numbers}
    loader.close()
    assert len({*found.values()}) == len(found)
    return found


@each_kind
@pytest.mark.parametrize("place", ["transform", "global", "first use"])
def test_a_batch_depends_on_the_users_seed_and_not_on_earlier_batches(place: str, make: Any) -> None:
    assert read(build(place, make, 1)) == read(build(place, make, 1), (4, 2, 1, 0, 2)) != read(build(place, make, 2))


@each_kind
def test_unseeded_generators_are_reproducible(make: Any) -> None:
    assert read(build("transform", make, None)) == read(build("transform", make, None))


@each_kind
@pytest.mark.parametrize("is_late", [False, True])
def test_generators_draw_alike_only_if_their_seeds_are_equal(make: Any, is_late: bool) -> None:
    transforms = [Noise(make(seed)) for seed in (1, 1, 2)]
    dataset = Samples(*[] if is_late else transforms)
    loader = batches(dataset, batch_size=None)
    dataset.transforms = (*transforms,)
    image, mask, other = loader[1]
    assert image == mask != other
    assert loader[1] == [image, mask, other] != loader[2]


@each_kind
def test_loading_and_the_scripts_own_draws_do_not_affect_each_other(make: Any) -> None:
    loader = build("global", make, 1)
    before = read(loader)
    assert draw(SHARED) == draw(make(1))
    assert read(loader) == before


@each_kind
def test_a_samplers_order_does_not_depend_on_earlier_epochs(make: Any) -> None:
    class Shuffled(Samples):
        def __iter__(self) -> Iterator[int]:
            return iter(sorted(range(6), key=self.transforms[0]))

    one, same, other = (batches(range(6), batch_size=6, sampler=Shuffled(Noise(make(seed)))) for seed in (1, 1, 2))
    assert read(one) == read(same, (4, 2, 1, 0)) != read(other)


def test_each_of_many_datasets_is_seeded() -> None:
    parts: list[Any] = [Samples(partial(draw, random.Random(seed))) for seed in range(100)]
    loader = batches(ConcatDataset(parts), batch_size=8)
    assert read(loader) == read(loader)


def test_an_unchanged_dataset_is_searched_once() -> None:
    loader = batches([{"x": i} for i in range(1000)], batch_size=2)
    with mock.patch("outlast.programs.data.generator_search.find_generators", side_effect=AssertionError):
        read(loader)
