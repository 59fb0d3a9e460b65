"""A stream is replayed with the trainer's counters that it first saw."""

import random
from types import SimpleNamespace

import pytest
from stream_datasets import stored
from torch.utils.data import DataLoader, IterableDataset

from outlast.programs.data.open_source import open_source
from outlast.programs.data.streams.counters import CounterLog, recording_counters


class ReadsStep(IterableDataset):
    def __init__(self, trainer):
        self.trainer = trainer

    def __iter__(self):
        first_step = self.trainer.global_step
        for index in range(8):
            yield first_step, self.trainer.global_step, index


def train(restart_after: int, lookahead: int) -> list:
    trainer, batches = SimpleNamespace(global_step=0), []
    source = open_source(DataLoader(ReadsStep(trainer), None), 0)
    with recording_counters(lambda: [(trainer, "global_step")]):
        for epoch in range(3):
            source.refresh()
            for start in range(0, 8, 2):
                source.available(epoch, start, 2 + lookahead)
                batches += [source.read(epoch, start + i, {}) for i in range(2)]
                source.commit(epoch, start + 2, [])
                trainer.global_step += 1
                if trainer.global_step == restart_after:
                    state, source = stored(source), open_source(DataLoader(ReadsStep(trainer), None), 0)
                    source.load_state_dict(state)
    return batches


@pytest.mark.parametrize("lookahead", [0, 1])
@pytest.mark.parametrize("restart_after", [1, 3, 4, 6, 11])
def test_a_restart_changes_no_batch(restart_after, lookahead):
    assert train(restart_after, lookahead) == train(0, lookahead)


def test_a_log_returns_what_it_was_given_and_stays_short_for_even_steps():
    rng, log, values = random.Random(0), CounterLog(), [[3, 0]]
    for _ in range(200):
        values.append([3, values[-1][1] + rng.choice([0, 0, 1, 2])])
    for request, each in enumerate(values):
        log = log.extended(request, each)
    assert [log.at(request) for request in range(202)] == [*values, None]
    log = CounterLog()
    for request in range(1000):
        log = log.extended(request, [max(0, request - 1) // 4])
    assert len(log.stretches) <= 2
