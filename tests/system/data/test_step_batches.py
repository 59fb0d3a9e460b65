"""A loader's workers prefetch the batches that a process is going to read, and no others."""

from contextlib import closing

import torch
from torch.utils.data import DataLoader

from outlast.data.open_source import open_source
from outlast.data.step_batches import StepBatches


def test_workers_read_only_the_assigned_batches_and_those_that_every_step_reads_besides():
    reads = torch.zeros(60, dtype=torch.int64).share_memory_()

    def collate(samples):
        reads[samples] += 1
        return samples[0]

    with closing(open_source(DataLoader(range(60), num_workers=2, collate_fn=collate), 0)) as source:
        reads.zero_()
        for start in range(0, 60, 12):
            batches = StepBatches(source, 0, range(start, start + 12))
            batches.assign([1, 5, 10])
            assert [batches.read(start + i, {}) - start for i in (1, 5, 10, 3)] == [1, 5, 10, 3]
    assert reads.tolist() == [int(index % 12 in (1, 3, 5, 10)) for index in range(60)]
