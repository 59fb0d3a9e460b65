"""Loader subclasses, wrappers and patched fetchers give the batches that iterating over the loader gives."""

import pytest
from stream_datasets import plain_epochs, train
from torch.utils.data import DataLoader

from outlast.programs.data.open_source import open_source
from tests.unit.programs.data.test_custom_iteration import Rows


@pytest.mark.parametrize("values", [[0, 0, 7], [7, 7, 7]], ids=["changed later", "changed before the first batch"])
def test_wrapped_persistent_workers_keep_the_first_epochs_dataset_after_a_restart(values):
    class Wrapper:
        def __init__(self):
            self.loader = DataLoader(Rows(), 2, num_workers=1, persistent_workers=True)

        def set_epoch(self, epoch):
            self.loader.dataset.values[0] = values[epoch]

        def __iter__(self):
            return (2 * batch for batch in self.loader)

    def make():
        return (data := Wrapper()), open_source(data, 0)

    assert train(make, 3, restarts=lambda step: step > 3) == plain_epochs(Wrapper(), 3)
