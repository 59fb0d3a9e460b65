"""Fixed shards give the same batches to any number of groups, each of which decodes about its share."""

import pytest
from cases import in_full
from stream_datasets import CountsEpochs, Noisy, Numbers, Resumable, plain_epochs

from tests.unit.data.test_fixed_shards import frequent_snapshots as frequent_snapshots
from tests.unit.data.test_fixed_shards import train_groups, uneven


@pytest.mark.parametrize("kind", [Numbers, *in_full(Resumable, CountsEpochs, Noisy)])
@pytest.mark.parametrize(("groups", "step_size"), [*in_full((2, 4)), (3, 5)])
def test_the_batches_dont_depend_on_who_reads_them(kind, groups, step_size):
    batches = train_groups(lambda _: uneven(kind), groups, step_size, 2, rotation=lambda step: step // 4)
    assert batches == plain_epochs(uneven(kind), 2)
