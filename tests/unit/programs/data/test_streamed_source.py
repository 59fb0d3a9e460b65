"""A streamed source gives the plain loader's batches, through restarts, and notices when it can't."""

import itertools
import logging
import random
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from cases import in_full
from stream_datasets import (
    CountsEpochs,
    Noisy,
    Numbers,
    OffByOne,
    Resumable,
    Rewinding,
    SeedsItself,
    Shuffled,
    Unsavable,
    plain,
    plain_epochs,
    stored,
    train,
)
from torch.utils.data import DataLoader, Sampler

from outlast.errors import EXIT_FAILED, DataError
from outlast.programs.data.batch_contents import copy_batch, hash_batch
from outlast.programs.data.open_source import open_source
from outlast.programs.data.streams import worker as stream_worker
from outlast.programs.data.streams.state_encoding import decode_state, encode_state
from outlast.utils.messages.log import logger
from outlast.utils.messages.replay_progress import announcing_replays, replaying

KINDS = [Numbers, Resumable, OffByOne, Unsavable, Noisy, CountsEpochs, Rewinding, SeedsItself, Shuffled]


@pytest.fixture(autouse=True)
def frequent_snapshots(monkeypatch):
    monkeypatch.setattr(stream_worker, "STATE_INTERVAL", 4)


def opener(make_data):
    return lambda: (data := make_data(), open_source(data, 7))


def advance(source, stop, epoch=0, start=0):
    for index in range(start, stop):
        assert source.available(epoch, index, 1)
        source.commit(epoch, index + 1, [])
    return stored(source)


@pytest.mark.parametrize("kind", KINDS)
def test_the_batches_are_the_plain_loaders_through_restarts(kind):
    def make():
        return DataLoader(kind(45), 2)

    assert train(opener(make), 3, restarts=lambda step: step % 4 == 0) == plain_epochs(make(), 3)


class Endless(Sampler):
    def __iter__(self):
        return itertools.cycle(range(5))


@pytest.mark.parametrize(
    "make", [lambda: (torch.tensor(i) for i in itertools.count()), lambda: DataLoader(range(5), 2, sampler=Endless())]
)
def test_endless_data_resumes(make):
    state, source = advance(open_source(make(), 0), 9), open_source(make(), 0)
    source.load_state_dict(state)
    assert source.length is None and source.available(0, 9, 2) == 2
    assert plain(source.read(0, 10, {})) == plain(next(itertools.islice(make(), 10, None)))


def test_an_epoch_that_is_left_early_carries_over_as_in_a_plain_loop():
    first = open_source(DataLoader(Noisy(40), 2), 0)
    advance(first, 5)
    state, loader = advance(first, 2, epoch=1), DataLoader(Noisy(40), 2)
    list(itertools.islice(loader, 5))
    second = open_source(DataLoader(Noisy(40), 2), 0)
    second.load_state_dict(state)
    second.available(1, 2, 1)
    assert plain(second.read(1, 2, {})) == plain(list(loader)[2])


@pytest.mark.parametrize("kind", [Resumable, Noisy, Rewinding, CountsEpochs])
@pytest.mark.parametrize("behind", [*in_full(1), 7])
def test_a_group_that_fell_behind_reaches_a_later_epoch(kind, behind):
    ahead, late = (open_source(DataLoader(kind(40), 2), 0) for _ in range(2))
    for epoch in range(2):
        advance(ahead, 20, epoch)
        assert not ahead.available(epoch, 20, 1)
    advance(late, behind)
    late.load_state_dict(advance(ahead, 3, 2))
    assert late.available(2, 3, 1) == ahead.available(2, 3, 1) == 1
    assert plain(late.read(2, 3, {})) == plain(ahead.read(2, 3, {}))


@pytest.mark.parametrize("kind", [Numbers, Resumable, Noisy])
@pytest.mark.parametrize("back", [0, 3, 13])
def test_a_rollback_gives_the_same_batches_again(kind, back):
    source = open_source(DataLoader(kind(40), 2), 0)
    state = advance(source, back)
    advance(source, 18, start=back)
    source.load_state_dict(state)
    source.available(0, back, 1)
    assert plain(source.read(0, back, {})) == plain_epochs(DataLoader(kind(40), 2), 1)[back]


@pytest.mark.parametrize("back", [0, 3])
def test_a_stream_that_cant_go_back_asks_for_a_restart(back):
    source = open_source(iter(range(100)), 0)
    state = advance(source, back)
    advance(source, 9, start=back)
    source.load_state_dict(state)
    with pytest.raises(DataError, match="gave other batches when this process read epoch 0 again") as e:
        source.available(0, back, 1)
    assert e.value.exit_code == EXIT_FAILED


def noisy_collate(samples):
    return torch.tensor(samples) + torch.rand(()) + random.random() + np.random.rand()


def test_global_generators_are_isolated_and_restored_with_a_snapshot(capsys):
    make = opener(lambda: DataLoader(Resumable(60), 2, collate_fn=noisy_collate))
    before = random.getstate(), torch.get_rng_state().tolist(), np.random.get_state()[1].tolist()
    expected = train(make, 2)
    assert before == (random.getstate(), torch.get_rng_state().tolist(), np.random.get_state()[1].tolist())
    assert expected[:30] != expected[30:]
    random.random(), torch.rand(()), np.random.rand()
    assert train(make, 2, step_size=2, restarts=lambda step: step % 6 == 0) == expected
    assert not capsys.readouterr().out


def test_rejoining_a_stateful_source_costs_the_same_at_any_position():
    ahead, decodes = open_source(DataLoader(Resumable(1000), 2), 0), []
    for start, stop in ((0, 42), (42, 202)):
        source = open_source(DataLoader(dataset := Resumable(1000), 2), 0)
        source.load_state_dict(advance(ahead, stop, start=start))
        source.available(0, stop, 1)
        decodes.append(dataset.decoded())
    assert decodes[0] == decodes[1] <= 2 * 9


def test_a_batch_that_is_read_twice_shows_no_edits():
    def reusing():
        buffer = torch.zeros(2)
        return (buffer.add_(1) for _ in range(3))

    for data in (reusing(), [torch.ones(2), torch.full((2,), 2.0)]):
        source = open_source(data, 0)
        source.available(0, 0, 2)
        source.read(0, 0, {}).zero_()
        assert [source.read(0, i, {}).tolist() for i in range(2)] == [[1, 1], [2, 2]]


def test_groups_that_see_different_batches_stop():
    ours, theirs = (open_source(DataLoader(Numbers(9, start), 2), 0) for start in (0, 1))
    for source in (ours, theirs):
        source.available(0, 0, 1)
    theirs.read(0, 0, record := {})
    with pytest.raises(
        DataError, match=r"batch 0 of Numbers in epoch 0 differs between groups or ranks: .* fixed seed"
    ):
        ours.commit(0, 1, [record])


def test_a_restart_that_sees_different_batches_stops():
    source = open_source(DataLoader(Numbers(9, 1), 2), 0)
    source.load_state_dict(advance(open_source(DataLoader(Numbers(9), 2), 0), 3))
    with pytest.raises(DataError, match="the first 3 batches of Numbers in epoch 0 differ from those that the run"):
        source.available(0, 3, 1)


def test_a_probe_before_the_run_changes_no_batch():
    for kind in (CountsEpochs, Noisy, Shuffled):
        source = open_source(data := DataLoader(kind(9), 2), 0)
        source.available(0, 0, 1)
        assert train(lambda: (data, source), 2) == plain_epochs(DataLoader(kind(9), 2), 2)  # noqa: B023


@pytest.mark.parametrize("data", [None, 3, "data.txt", {"train": [1]}])
def test_what_cant_be_iterated_as_batches_is_rejected(data):
    with pytest.raises(DataError, match=f"the training data is a {type(data).__name__}: expected a DataLoader"):
        open_source(data, 0)


def test_a_long_replay_is_announced_and_shows_progress(capsys, monkeypatch):
    monkeypatch.setattr(logger, "level", logging.INFO)
    reasons = []

    @contextmanager
    def busy(reason, timeout_s):
        reasons.append(reason)
        yield

    with announcing_replays(busy), replaying(4, itertools.count(step=3).__next__) as advance:
        for _ in range(4):
            advance()
    assert reasons == ["replaying its data stream"]
    assert capsys.readouterr().out.splitlines() == [
        "replaying the data stream [##########          ] 2 of 4 batches, about 6 s left",
        "replaying the data stream [####################] 4 of 4 batches, done in 12 s",
    ]


def test_a_copy_of_a_slice_leaves_the_rest_of_the_storage():
    data = torch.arange(1000.0)
    copied = copy_batch({"x": [data[:2]], "text": ["a"]})
    assert copied["x"][0].untyped_storage().nbytes() == 8 and copied["text"] == ["a"]


def test_hashes_tell_values_apart_but_not_layouts():
    x = torch.arange(6.0).view(2, 3)
    values = [x, x + 1, x.view(3, 2), x.bfloat16(), x[0, 0], x[:0], x.numpy(), [x, x], {"a": x}, {"b": x}, ["a"], None]
    assert len({hash_batch(value) for value in [*values, x.to_sparse(), np.array(["a"], object), x > 1]}) == 15
    assert hash_batch({"a": x.t().contiguous().t(), "b": x[:, 0]}) == hash_batch({"b": x[:, 0].clone(), "a": x})


def test_states_survive_encoding():
    state = {1: (2.5, None, b"a"), "set": {"x"}, "big": 1 << 100, "n": np.int32(3)}
    assert decode_state(encode_state(state)) == state
    tensor, array = decode_state(encode_state([torch.eye(2), np.arange(3)]))
    assert torch.equal(tensor, torch.eye(2)) and array.tolist() == [0, 1, 2]


def test_a_restart_after_an_epochs_last_step_runs_the_code_at_the_end_of_the_pass():
    first, second = (open_source(DataLoader(CountsEpochs(8), 2), 0) for _ in range(2))
    advance(first, 4)
    assert not first.available(0, 4, 1)
    second.load_state_dict(stored(first))
    second.available(1, 0, 1)
    assert plain(second.read(1, 0, {})) == plain_epochs(DataLoader(CountsEpochs(8), 2), 2)[4]


def test_a_map_style_loaders_own_iteration_can_be_kept():
    class Doubling(DataLoader):
        def __iter__(self):
            return (2 * batch for batch in super().__iter__())

    source = open_source(Doubling(range(4), 2), 0, bypasses_iter=False)
    assert train(lambda: (None, source), 1) == [[0, 2], [4, 6]]
