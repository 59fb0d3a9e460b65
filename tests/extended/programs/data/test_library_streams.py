"""Sources over the loaders and streams of `datasets`, torchdata and accelerate give those libraries' own batches."""

import pytest
from cases import by_check
from stream_datasets import plain_epochs, snapshot_often, train
from torch.utils.data import DataLoader

from outlast.programs.data.streams.resumable_shuffle import _matches_library
from tests.unit.programs.data.test_library_streams import PIPELINES, opener
from tests.unit.programs.data.test_library_streams import frequent_snapshots as frequent_snapshots


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("name", by_check(["shuffled"], full=PIPELINES))
def test_datasets_streams_resume_exactly_from_snapshots(name, workers, capsys):
    def make():
        return DataLoader(PIPELINES[name](), 2, num_workers=workers, worker_init_fn=snapshot_often)

    assert train(opener(make), 2, restarts=lambda step: step % 7 == 0) == plain_epochs(make(), 2)
    # Some releases of datasets 5 can't load a worker's state of a concatenation.
    if _matches_library() and (name, workers) != ("concatenated", 2):
        assert "replays the stream" not in capsys.readouterr().out
