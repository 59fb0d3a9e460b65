"""A loader's workers prefetch the batches that a process is going to read, and no others."""

import multiprocessing
from contextlib import closing
from functools import partial

import torch
from torch.utils.data import DataLoader

from outlast.programs.data.open_source import open_source
from outlast.programs.data.step_batches import StepBatches


def count_reads(reads, samples):
    reads[samples] += 1
    return samples[0]


def announce_fourth(loaded, samples):
    if samples == [3]:
        loaded.release()
    return samples[0]


def test_workers_read_only_the_assigned_batches_and_those_that_every_step_reads_besides():
    reads = torch.zeros(60, dtype=torch.int64).share_memory_()
    collate = partial(count_reads, reads)
    with closing(open_source(DataLoader(range(60), num_workers=2, collate_fn=collate), 0)) as source:
        reads.zero_()
        for start in range(0, 60, 12):
            batches = StepBatches(source, 0, range(start, start + 12))
            batches.assign([1, 5, 10])
            assert [batches.read(start + i, {}) - start for i in (1, 5, 10, 3)] == [1, 5, 10, 3]
    assert reads.tolist() == [int(index % 12 in (1, 3, 5, 10)) for index in range(60)]


def test_a_batch_that_is_read_again_after_the_microbatches_is_prefetched_again():
    loaded = multiprocessing.Semaphore(0)
    collate = partial(announce_fourth, loaded)
    with closing(open_source(DataLoader(range(8), num_workers=1, collate_fn=collate), 0)) as source:
        batches = StepBatches(source, 0, range(4))
        batches.later_reads = [3]
        batches.assign([2, 3])
        assert [batches.read(index, {}) for index in (2, 3)] == [2, 3]
        assert loaded.acquire(timeout=30) and loaded.acquire(timeout=30)
        assert batches.read(3, {}) == 3
    assert not loaded.acquire(block=False)
