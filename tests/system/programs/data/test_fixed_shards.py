"""Fixed shards give the same batches to any number of groups, each of which decodes about its share."""

import pytest
from cases import in_full
from stream_datasets import CountsEpochs, Noisy, Numbers, Resumable, plain_epochs
from torch.utils.data import DataLoader

import outlast
from tests.unit.programs.data.test_fixed_shards import frequent_snapshots as frequent_snapshots
from tests.unit.programs.data.test_fixed_shards import train_groups, uneven


@pytest.mark.parametrize("kind", [Numbers, *in_full(Resumable, CountsEpochs, Noisy)])
@pytest.mark.parametrize(("groups", "step_size"), [*in_full((2, 4)), (3, 5)])
def test_the_batches_dont_depend_on_who_reads_them(kind, groups, step_size):
    batches = train_groups(lambda _: uneven(kind), groups, step_size, 2, rotation=lambda step: step // 4)
    assert batches == plain_epochs(uneven(kind), 2)


@pytest.mark.parametrize("workers", [0, *in_full(3)])
def test_a_loader_over_shards_uses_every_sample_once(workers):
    def make(_):
        return DataLoader(outlast.shards([Numbers(9), Resumable(40, 9), range(40, 43)]), 2, num_workers=workers)

    batches = train_groups(make, 2, 4)
    assert batches[:4] == [[0, 1], [9, 10], [40, 41], [2, 3]]
    assert sorted(sample for batch in batches for sample in batch) == list(range(43))
