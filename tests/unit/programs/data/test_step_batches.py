"""A batch that is read for its summary isn't read again to be computed, unless it has changed."""

import torch
from torch.utils.data import DataLoader

from outlast.core.engine.workload import BatchSummary
from outlast.programs.data.open_source import open_source
from outlast.programs.data.step_batches import StepBatches


def loaded(collate, indices):
    batches = StepBatches(open_source(DataLoader(range(8), 1, collate_fn=collate), 0), 0, indices)
    batches.count_targets = lambda batch: int(batch.sum())
    return batches, [batches.summarize(slot) for slot in range(len(indices))]


def test_a_summarized_batch_is_read_once():
    reads = []
    batches, summaries = loaded(lambda samples: reads.extend(samples) or torch.full(samples, 2), [3, 5, None])
    assert summaries == [(3, 6), (5, 10), (0, None)]
    assert batches.read(5, {}).tolist() == [2] * 5 and reads.count(5) == 1


def test_a_loader_may_reuse_its_buffer():
    buffer = torch.zeros(1)
    batches, summaries = loaded(lambda samples: buffer.fill_(samples[0]), [3, 4, 5])
    assert [summary.num_targets for summary in summaries] == [3, 4, 5]
    assert [batches.read(index, {}).item() for index in (3, 4, 5)] == [3, 4, 5]


def test_the_total_is_unknown_if_one_count_is():
    batches, _ = loaded(torch.tensor, [3, 4, 5])
    batches.receive([BatchSummary(1, 7), BatchSummary(1, 0), BatchSummary(1, None)])
    assert (batches.total_targets([3, 4]), batches.total_targets([3, 4, 5])) == (7, None)
