"""Fixed shards give the same batches to any number of groups, each of which decodes about its share."""

import pytest
from stream_datasets import CountsEpochs, Numbers, Resumable, Shuffled, plain, plain_epochs, stored, train
from torch.utils.data import DataLoader

import outlast
from outlast.core.gradients import side_values
from outlast.errors import DataError
from outlast.programs.data.open_source import open_source
from outlast.programs.data.streams import worker as stream_worker


@pytest.fixture(autouse=True)
def frequent_snapshots(monkeypatch):
    monkeypatch.setattr(stream_worker, "STATE_INTERVAL", 4)


def train_groups(make, groups, step_size, epochs=1, rotation=lambda step: 0):
    """Return the batches of a run in which each group reads a contiguous share of every step."""
    sources, batches, step = [open_source(make(group), 0) for group in range(groups)], [], 0
    for epoch in range(epochs):
        start = 0
        while counts := {source.available(epoch, start, step_size) for source in sources} - {0}:
            (count,), records = counts, []
            for i in range(count):
                reader = sources[(i * groups // step_size + rotation(step)) % groups]
                batches.append(plain(reader.read(epoch, start + i, record := {})))
                records.append(side_values.decode(side_values.encode(record)))
            start, step = start + count, step + 1
            for source in sources:
                source.commit(epoch, start, records)
    return batches


def uneven(kind):
    return outlast.shards(DataLoader(kind(size), 2) for size in (41, 0, 7, 30))


@pytest.mark.parametrize("kind", [Resumable, Shuffled, CountsEpochs])
def test_restarts_change_no_batch(kind):
    batches = train(lambda: (data := uneven(kind), open_source(data, 0)), 2, restarts=lambda step: step % 7 == 0)
    assert batches == plain_epochs(uneven(kind), 2)


def test_each_group_decodes_its_share():
    parts = [[Resumable(100) for _ in range(4)] for _ in range(2)]
    train_groups(lambda group: outlast.shards(parts[group]), 2, 4)
    assert [[part.decoded() for part in group] for group in parts] == [[100, 100, 1, 1], [1, 1, 100, 100]]


def test_taking_over_a_stateful_shard_skips_most_of_it():
    parts = [[Resumable(100) for _ in range(2)] for _ in range(2)]
    train_groups(lambda group: outlast.shards(parts[group]), 2, 2, rotation=lambda step: step >= 90)
    assert parts[0][1].decoded() <= 20


def test_another_number_of_shards_is_rejected():
    state = stored(open_source(outlast.shards([[1], [2]]), 0))
    with pytest.raises(DataError, match="given 1 shards, but the run has 2"):
        open_source(outlast.shards([[1]]), 0).load_state_dict(state)


@pytest.mark.parametrize(("parts", "found"), [([], "no shards"), (Numbers(3), "one object"), (["a.tar"], "a str as a")])
def test_bad_shards_are_rejected(parts, found, capsys):
    with pytest.raises(SystemExit):
        outlast.shards(parts)
    assert f"outlast.shards was given {found}" in capsys.readouterr().err
