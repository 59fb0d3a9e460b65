"""A streamed source gives the plain loader's batches, through restarts, and notices when it can't."""

import pytest
from cases import in_full
from stream_datasets import (
    CountsEpochs,
    Noisy,
    OffByOne,
    Resumable,
    Unsavable,
    plain_epochs,
    snapshot_often,
    train,
)
from torch.utils.data import DataLoader

from tests.unit.programs.data.test_streamed_source import KINDS, opener
from tests.unit.programs.data.test_streamed_source import frequent_snapshots as frequent_snapshots


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (Resumable, {}),
        *in_full(*((kind, {"drop_last": True}) for kind in KINDS)),
        *in_full(*((kind, {"persistent_workers": True}) for kind in (Resumable, Noisy, CountsEpochs))),
    ],
)
def test_workers_give_the_plain_loaders_batches_through_restarts(kind, options, capsys):
    def make():
        return DataLoader(kind(101), 2, num_workers=2, worker_init_fn=snapshot_often, **options)

    assert train(opener(make), 2, restarts=lambda step: step % 7 == 0) == plain_epochs(make(), 2)
    assert ("replays the stream" in capsys.readouterr().out) == (kind in (OffByOne, Unsavable))
