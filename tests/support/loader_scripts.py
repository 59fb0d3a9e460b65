"""Generated loaders and ways to read them, and a minimal owner of loops that resumes them with `LoaderPositions`."""

import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    WeightedRandomSampler,
    get_worker_info,
)

from outlast.core.gradients.numerics.rng import RngState, seed_all
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.data.positions.loader_positions import LoaderPositions

EPOCHS = 3


def noise() -> float:
    """Draw from all global generators."""
    return torch.rand(()).item() + random.random() + np.random.randn()


class Noisy(Dataset):
    """Samples that depend on the global generators, on two private ones and on a counter."""

    num_reads = 0

    def __init__(self, length: int, is_random: bool = True) -> None:
        self.length = length
        self.is_random = is_random
        self.generator = np.random.default_rng(1)
        self.calls = 0

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> torch.Tensor:
        Noisy.num_reads += 1
        if not self.is_random:
            return torch.tensor([int(index), 0.0])
        self.calls += 1
        if get_worker_info() and not hasattr(self, "late"):
            self.late = random.Random(torch.initial_seed())
        late = self.late.random() if get_worker_info() else 0
        return torch.tensor([int(index), noise() + self.generator.random() + self.calls + late])


class Stream(IterableDataset):
    """Noisy samples without a state. The workers have different numbers of them."""

    def __init__(self, length: int) -> None:
        self.length = length

    def indices(self) -> range:
        info = get_worker_info()
        return range(info.id * 100, info.id * 100 + self.length // (1 + 2 * info.id)) if info else range(self.length)

    def __iter__(self) -> Iterator[torch.Tensor]:
        for index in self.indices():
            Noisy.num_reads += 1
            yield torch.tensor([index, noise()])


class StatefulStream(Stream):
    done = 0
    start = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        self.done = self.start
        self.start = 0
        for index in self.indices()[self.done :]:
            Noisy.num_reads += 1
            self.done += 1
            yield torch.tensor([index, noise()])

    def state_dict(self) -> dict[str, int]:
        return {"done": self.done}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["done"]


class LossyStream(StatefulStream):
    """A stream whose state omits its buffer."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        buffer = []
        for sample in super().__iter__():
            buffer.append(sample)
            if len(buffer) > 4:
                yield buffer.pop(0)


class InPlaceSampler:
    """Shuffles its own list, when an epoch begins and when it ends, and counts its epochs."""

    def __init__(self, length: int) -> None:
        self.indices = [*range(length)]
        self.epoch = 0

    def __len__(self) -> int:
        return len(self.indices)

    def __iter__(self) -> Iterator[int]:
        self.epoch += 1
        random.shuffle(self.indices)
        return iter(self.indices[self.epoch :] + self.indices[: self.epoch])


class LazySampler(InPlaceSampler):
    """Draws each index when it is needed."""

    def __iter__(self) -> Iterator[int]:
        return (np.random.randint(len(self)) for _ in range(len(self)))


class Repeating:
    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def __iter__(self) -> Iterator[Any]:
        while True:
            yield from self.sampler


class EndlessLoader(DataLoader):
    """Takes all epochs from one iterator."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        object.__setattr__(self, "batch_sampler", Repeating(self.batch_sampler))
        self.iterator = super().__iter__()

    def __len__(self) -> int:
        return len(self.batch_sampler.sampler)  # pyright: ignore

    def __iter__(self) -> Any:
        for _ in range(len(self)):
            yield next(self.iterator)


def stateful_loader(*args: Any, **kwargs: Any) -> Any:
    from torchdata.stateful_dataloader import StatefulDataLoader

    return StatefulDataLoader(*args, **kwargs)


def prepared(*args: Any, is_stateful: bool = False, **kwargs: Any) -> Any:
    from accelerate.data_loader import prepare_data_loader

    loader = DataLoader(*args, **kwargs)
    return prepare_data_loader(loader, torch.device("cpu"), 1, 0, False, True, use_stateful_dataloader=is_stateful)


def distributed(length: int) -> DistributedSampler:
    return DistributedSampler(Noisy(2 * length), num_replicas=2, rank=1)


LOADERS: dict[str, Callable[..., Any]] = {
    "shuffled": lambda n, **kw: DataLoader(Noisy(n), shuffle=True, **kw),
    "own_generator": lambda n, **kw: DataLoader(Noisy(n), shuffle=True, generator=torch.Generator(), **kw),
    "weighted": lambda n, **kw: DataLoader(Noisy(n), sampler=WeightedRandomSampler(range(1, n + 1), n), **kw),
    "distributed": lambda n, **kw: DataLoader(Noisy(2 * n), sampler=distributed(n), **kw),
    "in_place": lambda n, **kw: DataLoader(Noisy(n), sampler=InPlaceSampler(n), **kw),
    "lazy": lambda n, **kw: DataLoader(Noisy(n), sampler=LazySampler(n), **kw),
    "endless": lambda n, **kw: EndlessLoader(Noisy(n), shuffle=True, **kw),
    "endless_distributed": lambda n, **kw: EndlessLoader(Noisy(2 * n), sampler=distributed(n), **kw),
    "torchdata": lambda n, **kw: stateful_loader(Noisy(n), shuffle=True, **kw),
    "accelerate": lambda n, **kw: prepared(Noisy(n), shuffle=True, **kw),
    "accelerate_torchdata": lambda n, **kw: prepared(Noisy(n), shuffle=True, is_stateful=True, **kw),
    "stream": lambda n, **kw: DataLoader(Stream(n), **kw),
    "stateful_stream": lambda n, **kw: DataLoader(StatefulStream(n), **kw),
}
"""Each makes a loader, given the number of samples and further arguments."""


class Stop(Exception):
    """Ends a resumed script early."""


@dataclass
class Checkpoint:
    loaders: dict[str, Any]
    counts: dict[int, int]
    rngs: dict[int, RngState]
    num_steps: int


@dataclass
class Loops:
    """Runs a script's loops. Without `positions` they are plain, and with `start` they resume."""

    positions: LoaderPositions | None = None
    start: Checkpoint | None = None
    saves: Callable[[int], bool] = lambda step: False
    max_steps: int | None = None
    steps: list[int] = field(default_factory=list)
    """A hash of each step's values and of the global generators."""
    checkpoints: list[Checkpoint] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._counts = dict[int, int]()
        self._rngs = dict[int, RngState]()

    def step(self, *values: Any) -> None:
        self.steps.append(hash_batch([values, noise()]))
        if len(self.steps) == self.max_steps:
            raise Stop

    def __call__(self, depth: int, iterable: Iterable[Any], is_innermost: bool = True) -> Iterator[Any]:
        if self.positions is None:
            yield from iterable
            return
        items = self.positions.iterate(depth, iterable)
        first = 0
        if start := self.start:
            first = start.counts[depth]
            for _ in range(first):
                next(items)
            if is_innermost:
                self.positions.finish_replay()
                self.start = None
            start.rngs[depth].restore()
        for count in itertools.count(first):
            self._counts[depth] = count
            if not is_innermost:
                self._rngs[depth] = RngState()
            elif count and self.saves(len(self.steps)):
                rngs = self._rngs | {depth: RngState()}
                self.checkpoints.append(
                    Checkpoint(self.positions.state_dict(), {**self._counts}, rngs, len(self.steps))
                )
            if (item := next(items, Stop)) is Stop:
                return
            yield item


def set_epoch(loader: Any, epoch: int) -> None:
    if isinstance(loader.sampler, DistributedSampler):
        loader.sampler.set_epoch(epoch)


def forever(loader: Any) -> Iterator[Any]:
    for epoch in itertools.count():
        set_epoch(loader, epoch)
        yield from loader


def prefetched(batches: Iterable[Any]) -> Iterator[Any]:
    """Read two batches ahead, and augment each one in place when it is read."""
    queue = []
    for batch in batches:
        queue.append(batch.unsqueeze_(0) + noise())
        if len(queue) > 2:
            yield queue.pop(0)
    yield from queue


def in_epochs(wrap: Callable[..., Iterable[Any]]) -> Callable[..., None]:
    def script(loops: Loops, make: Callable[[], Any]) -> None:
        loader = make()
        other = make()
        for epoch in loops(0, range(EPOCHS), is_innermost=False):
            set_epoch(loader, epoch)
            for item in loops(1, wrap(loader, other)):
                loops.step(item)

    return script


def with_validation(loops: Loops, make: Callable[[], Any]) -> None:
    loader = make()
    validation = make()
    results = []
    for _ in loops(0, range(EPOCHS), is_innermost=False):
        for index, batch in loops(1, enumerate(loader)):
            if index == 3:
                results = [hash_batch(each) for each in itertools.islice(validation, 2)]
            loops.step(batch, results if index == 3 else None)
            if index == 4:
                break


def new_loader_per_epoch(loops: Loops, make: Callable[[], Any]) -> None:
    for _ in loops(0, range(EPOCHS), is_innermost=False):
        for batch in loops(1, make()):
            loops.step(batch)


def next_of_generators(loops: Loops, make: Callable[[], Any]) -> None:
    first = forever(make())
    second = {"batches": prefetched(forever(make()))}
    next(first)
    for _ in loops(0, range(14)):
        loops.step(next(first), next(first), next(second["batches"]))


def loader_inside_generator(loops: Loops, make: Callable[[], Any]) -> None:
    def load() -> Iterator[Any]:
        while True:
            yield from make()

    batches = load()
    for _ in loops(0, range(16)):
        loops.step(next(batches))


def generator_in_header_and_body(loops: Loops, make: Callable[[], Any]) -> None:
    batches = forever(make())
    for _, batch in loops(0, zip(range(12), batches, strict=False)):
        loops.step(batch, next(batches))


def slices_of_generator(loops: Loops, make: Callable[[], Any]) -> None:
    batches = forever(make())
    for _ in loops(0, range(4), is_innermost=False):
        for batch in loops(1, itertools.islice(batches, 5)):
            loops.step(batch)


def next_of_iterator(loops: Loops, make: Callable[[], Any]) -> None:
    loader = make()
    batches = iter(loader)
    for _ in loops(0, range(18)):
        try:
            batch = next(batches)
        except StopIteration:
            batches = iter(loader)
            batch = next(batches)
        loops.step(batch)


def loader_in_outer_loop(loops: Loops, make: Callable[[], Any]) -> None:
    loader = make()
    for _ in loops(0, range(2), is_innermost=False):
        for batch in loops(1, loader, is_innermost=False):
            for _ in loops(2, range(2)):
                loops.step(batch)


SCRIPTS: dict[str, Callable[..., None]] = {
    "enumerate": in_epochs(lambda loader, other: enumerate(loader)),
    "zip": in_epochs(zip),
    "prefetched": in_epochs(lambda loader, other: prefetched(loader)),
    "zip_forever": in_epochs(lambda loader, other: zip(range(9), forever(loader), strict=False)),
    **{
        script.__name__: script
        for script in (
            with_validation,
            new_loader_per_epoch,
            next_of_generators,
            loader_inside_generator,
            slices_of_generator,
            generator_in_header_and_body,
            next_of_iterator,
            loader_in_outer_loop,
        )
    },
}


def run(script: Callable[..., None], make: Callable[[], Any], is_plain: bool = False, **options: Any) -> Loops:
    """Run a script from its top, as a new process would."""
    seed_all(0)
    Noisy.num_reads = 0
    loops = Loops(None if is_plain else LoaderPositions(), **options)
    if loops.positions is None:
        script(loops, make)
        return loops
    with loops.positions.installed():
        if loops.start:
            loops.positions.load_state_dict(loops.start.loaders)
        try:
            script(loops, make)
        except Stop:
            pass
    return loops


def check_resumes(script: Callable[..., None], make: Callable[[], Any], every: int = 1, offset: int = 0) -> None:
    """Assert that a script has its plain steps when it is observed, resumed, and resumed again one step later."""
    plain = run(script, make, is_plain=True).steps
    observed = run(script, make, saves=lambda step: step % every == offset % every)
    assert observed.steps == plain
    assert observed.checkpoints
    for checkpoint in observed.checkpoints:
        done = checkpoint.num_steps
        resumed = run(script, make, start=checkpoint, saves=lambda step: step == 1, max_steps=9)
        assert resumed.steps == plain[done : done + 9], f"resumed after step {done}"
        for second in resumed.checkpoints[:1]:
            again = run(script, make, start=second, max_steps=7)
            assert again.steps == plain[done + 1 : done + 8], f"resumed after steps {done} and {done + 1}"
