"""Data whose state depends on all earlier reads is read again from the beginning, and other data is noticed."""

from pathlib import Path

import pytest
from cases import in_release
from own_loops.forks import Script

from outlast.errors import EXIT_OK, EXIT_REFUSED
from tests.system.programs.loops.test_data_sources import WORKERS, finish_after_faults
from tests.system.programs.loops.test_iterators import HELPERS
from tests.system.programs.loops.test_resume import EPOCHS, SETUP
from tests.system.programs.loops.test_verification import NATIVE_COUNTER, interrupt

DATASETS = f"""{NATIVE_COUNTER}{SETUP}
rows = torch.randn(20, 4, 4)
{HELPERS}
class Mosaic(Noisy):
    '''Mixes each sample with an earlier one.'''
    def __init__(self, length):
        super().__init__(length)
        self.seen = []
    def __getitem__(self, i):
        self.seen.append(super().__getitem__(i))
        return self.seen[-1] + random.choice(self.seen)

class Native(Noisy):
    def __getitem__(self, i):
        return super().__getitem__(i) * count() ** 0.5

def packed(loader):
    '''Keeps a varying part of each batch, in a shuffle buffer.'''
    buffer = []
    for batch in forever(loader):
        buffer += [row for row in batch if row[0] > -0.5]
        while len(buffer) > 12:
            random.shuffle(buffer)
            yield torch.stack([buffer.pop() for _ in range(3)])
"""
PERSISTENT = f"{WORKERS}, persistent_workers=True"
IN_HEADER = "for x in loader:\n        update(x)"
IN_BODY = "for _ in range(6):\n        update(next(source))"
SLOW_WAY = "reading the data again from the beginning"


def check_slow_way(directory: Path, before: str, inner_loop: str) -> None:
    text = f"{DATASETS}\n{before}\nfor epoch in range(4):\n    {inner_loop}\nfinish(model)"
    output = finish_after_faults(Script(directory, text))
    assert output.count("so starting again") == 1 and SLOW_WAY in output and "once more" not in output, output


def test_a_wrapper_gets_all_earlier_batches(tmp_path: Path) -> None:
    check_slow_way(tmp_path, "source = packed(loader)", IN_BODY)


@pytest.mark.parametrize("has_other_data", [False, True])
def test_other_data_is_rejected_although_no_later_step_was_recorded(tmp_path: Path, has_other_data: bool) -> None:
    script = Script(tmp_path, EPOCHS)
    interrupt(script, 6, stops=True)
    if has_other_data:
        script.edit(EPOCHS.replace("for epoch", "loader.dataset.rows.neg_()\nfor epoch"))
        outcome = script.run(100)
        assert outcome.code == EXIT_REFUSED and "the batch before it differs" in outcome.output, outcome.output
        assert outcome.output.count(SLOW_WAY) == 1
        assert script.run(100, **{"checkpoint.allow_change": ["data"]}).code == EXIT_OK
    else:
        outcome = script.run(100)
        assert outcome.result == script.expected and "can't be verified" in outcome.output, outcome.output
        assert SLOW_WAY not in outcome.output


@pytest.mark.parametrize("fault_after", [15, *in_release(17)])
def test_a_list_that_a_persistent_worker_keeps_shuffling(tmp_path: Path, fault_after: int) -> None:
    text = """
model = network()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
class Shuffling(torch.utils.data.IterableDataset):
    def __init__(self): self.items = [*torch.randn(24, 4)]
    def __iter__(self):
        random.shuffle(self.items)
        yield from self.items
loader = DataLoader(Shuffling(), 4, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
for epoch in range(4):
    for x in loader:
        model(x).square().mean().backward(), optimizer.step(), optimizer.zero_grad(), stepped()
finish(model)
"""
    script = Script(tmp_path, text)
    script.run(14, fault_after)
    outcome = script.run(14)
    assert outcome.result == script.expected and "reading the data again" in outcome.output, outcome.output
