"""An indexed source gives the batches of `outlast.batches`, also if a sampler's length is an estimate."""

import pytest
from cases import in_full
from stream_datasets import plain, plain_epochs, train
from torch.utils.data import DataLoader

import outlast
from outlast.programs.data.open_source import open_source
from tests.unit.programs.data.test_indexed_source import Budget, ExactBudget


@pytest.mark.parametrize("workers", [0, *in_full(1)])
@pytest.mark.parametrize("kind", [Budget, ExactBudget])
def test_each_epoch_has_the_batches_that_the_sampler_yields(kind, workers):
    def make():
        return DataLoader(range(12), batch_sampler=kind(), num_workers=workers)

    loader, expected = make(), []
    for epoch in range(4):
        loader.batch_sampler.set_epoch(epoch)
        expected += plain_epochs(loader, 1)
    assert train(lambda: (None, open_source(make(), 0)), 4) == expected
    batches = outlast.batches(make())
    assert [plain(batches[i]) for i in reversed(range(11))] == expected[::-1] and len(batches) == 2
    batches.close()
