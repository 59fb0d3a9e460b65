"""Sources over the loaders and streams of `datasets`, torchdata and accelerate give those libraries' own batches."""

import pytest
from cases import in_full
from stream_datasets import Resumable, plain_epochs, snapshot_often, train

from tests.unit.programs.data.test_library_streams import MakesStatefulIterator, opener
from tests.unit.programs.data.test_library_streams import frequent_snapshots as frequent_snapshots


@pytest.mark.parametrize("workers", [0, *in_full(2)])
@pytest.mark.parametrize("dataset", [*in_full(lambda: Resumable(90)), MakesStatefulIterator])
def test_torchdatas_loader_over_a_stream(dataset, workers, capsys):
    loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader

    def make():
        return loader(dataset(), 2, num_workers=workers, worker_init_fn=snapshot_often)

    assert train(opener(make), 2, restarts=lambda step: step % 9 == 0) == plain_epochs(make(), 2)
    assert "replays the stream" not in capsys.readouterr().out
