"""Sources over the loaders and streams of `datasets`, torchdata and accelerate give those libraries' own batches."""

import random
from functools import partial

import datasets
import numpy as np
import pytest
from datasets.distributed import split_dataset_by_node
from stream_datasets import Numbers, plain, plain_epochs, train
from torch.utils.data import DataLoader, IterableDataset

from outlast.errors import DataError
from outlast.programs.data.open_source import open_source
from outlast.programs.data.streams import worker as stream_worker
from outlast.programs.data.streams.resumable_shuffle import _matches_library


@pytest.fixture(autouse=True)
def frequent_snapshots(monkeypatch):
    monkeypatch.setattr(stream_worker, "STATE_INTERVAL", 4)


def opener(make_data):
    return lambda: (data := make_data(), open_source(data, 7))


def arrow(count=150, start=0):
    return datasets.Dataset.from_dict({"x": range(start, start + count)}).to_iterable_dataset(4)


def rows(ranges):
    return ({"x": x} for numbers in ranges for x in numbers)


def generated():
    return datasets.IterableDataset.from_generator(
        rows, gen_kwargs={"ranges": [range(50), range(50, 60), range(60, 150)]}
    )


def pack(batch):
    return {"x": [batch["x"][i : i + 2] for i in range(0, len(batch["x"]) - 1, 2)]}


def add_noise(rng, row):
    return {"x": row["x"] + rng.random()}


def is_kept(row):
    return row["x"] % 3


def with_own_generator():
    return arrow().map(partial(add_noise, np.random.default_rng(0)))


PIPELINES = {
    "plain": arrow,
    "shuffled": lambda: arrow().shuffle(seed=1, buffer_size=8),
    "generated, shuffled": lambda: generated().shuffle(seed=1, buffer_size=9),
    "shuffled, packed": lambda: arrow(300).shuffle(seed=1, buffer_size=8).map(pack, batched=True, batch_size=7),
    "packed, shuffled": lambda: arrow(300).map(pack, batched=True, batch_size=7).shuffle(seed=1, buffer_size=8),
    "filtered": lambda: arrow(200).shuffle(seed=2, buffer_size=30).filter(is_kept),
    "formatted": lambda: arrow().shuffle(seed=1, buffer_size=8).with_format("torch"),
    "one large buffer": lambda: arrow().shuffle(seed=1),
    "buffer of one": lambda: arrow().shuffle(seed=1, buffer_size=1),
    "shuffled twice": lambda: arrow().shuffle(seed=1, buffer_size=8).shuffle(seed=2, buffer_size=5),
    "skip and take": lambda: arrow(200).shuffle(seed=1, buffer_size=8).skip(11).take(140),
    "repeated": lambda: arrow(50).shuffle(seed=1, buffer_size=8).repeat(3),
    "concatenated": lambda: datasets.concatenate_datasets([arrow(70), arrow(70, 500).shuffle(seed=1, buffer_size=8)]),
    "interleaved": lambda: datasets.interleave_datasets(
        [arrow(40).shuffle(seed=1, buffer_size=8), arrow(70, 500)], [0.5, 0.5], 3, stopping_strategy="all_exhausted"
    ),
    "own generator": with_own_generator,
}


def test_the_pinned_datasets_has_the_resumable_shuffle():
    assert _matches_library() or int(datasets.__version__.split(".")[0]) < 5


def test_a_random_batched_map_is_replayed_because_its_state_is_inexact(capsys):
    def make():
        noisy = arrow(60).map(lambda b: {"x": [x + random.random() for x in b["x"]]}, batched=True, batch_size=7)
        return DataLoader(noisy, 2)

    assert train(opener(make), 1, restarts=lambda step: step == 5) == train(opener(make), 1)
    assert "the state of IterableDataset doesn't reproduce its batches" in capsys.readouterr().out


class Wrapper(IterableDataset):
    def __init__(self, inner):
        self.inner = inner
        self.state_dict, self.load_state_dict = inner.state_dict, inner.load_state_dict

    def __iter__(self):
        yield from self.inner


@pytest.mark.parametrize("name", ["plain", "shuffled"])
def test_a_state_that_is_loaded_into_a_wrapped_stream_affects_one_epoch(name):
    def make():
        return DataLoader(Wrapper(PIPELINES[name]()), 4)

    assert train(opener(make), 2, restarts=lambda step: step == 7) == plain_epochs(make(), 2)


def test_a_stream_that_is_split_by_node_is_rejected():
    with pytest.raises(DataError, match="split among 2 ranks"):
        open_source(DataLoader(split_dataset_by_node(arrow(), 0, 2)), 0)


class StatefulIterator:
    def __init__(self):
        self.position = 0

    def __next__(self):
        self.position += 1
        if self.position > 90:
            raise StopIteration
        return self.position

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class MakesStatefulIterator(IterableDataset):
    def __iter__(self):
        return StatefulIterator()


def test_torchdatas_loader_over_a_map_style_dataset_is_indexed():
    loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader
    make = opener(lambda: loader(range(9), 1, shuffle=True))
    batches = train(make, 2)
    assert make()[1].is_indexed and batches == train(make, 2, restarts=lambda step: True)
    assert sorted(batches[:9]) == sorted(batches[9:]) == [[i] for i in range(9)] and batches[:9] != batches[9:]


@pytest.mark.parametrize("dispatches", [False, True])
@pytest.mark.parametrize("dataset", [lambda: range(21), lambda: Numbers(21), PIPELINES["shuffled"]])
def test_accelerates_loaders(dataset, dispatches):
    accelerate = pytest.importorskip("accelerate")
    device = accelerate.PartialState(cpu=True).device

    def prepare(**options):
        return accelerate.data_loader.prepare_data_loader(
            DataLoader(dataset(), 2), device, put_on_device=True, **options
        )

    loader = prepare(dispatch_batches=dispatches)
    expected = [plain(batch) for _ in range(2) for batch in loader]
    assert (
        train(lambda: (None, open_source(prepare(dispatch_batches=dispatches), 0)), 2, 3, lambda s: s == 5) == expected
    )
    if not isinstance(loader.dataset, datasets.IterableDataset):  # accelerate keeps only the rank's part of those
        divided = prepare(dispatch_batches=False, num_processes=2, process_index=1)
        assert train(lambda: (None, open_source(divided, 0)), 2) == expected
