"""Several training loaders give the batches of plain Lightning, also after a resume."""

import copy
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import lightning as L
import pytest
import torch
from cases import by_check, in_release
from lightning.pytorch.utilities import CombinedLoader
from lightning_programs import Interrupts, Plain, Rows, outcome
from torch.utils.data import DataLoader, IterableDataset, Sampler, Subset

from outlast.errors import ConfigError
from outlast.frameworks.ddp_sampling import DdpSampling
from outlast.lightning import survive
from outlast.lightning.data.combined_source import MODES
from outlast.lightning.data.training_data import TrainingData

pytestmark = pytest.mark.filterwarnings("ignore")


class Stream(IterableDataset[int]):
    """Counts up to a number."""

    def __init__(self, stop: int) -> None:
        self.stop = stop

    def __iter__(self) -> Any:
        return iter(range(self.stop))


class Rotated(Sampler[int]):
    """Starts at the epoch's number."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return 3

    def __iter__(self) -> Any:
        return iter([(self.epoch + i) % 3 for i in range(3)])


class Overestimated(Sampler[int]):
    """Has fewer samples than its length."""

    def __len__(self) -> int:
        return 8

    def __iter__(self) -> Any:
        return iter(range(3))


def loader(data: Any, **options: Any) -> "DataLoader[Any]":
    return DataLoader(data, 2, collate_fn=list, **options)


def source_of(loaders: Any, mode: Any) -> Any:
    loop = Mock(_combined_loader=CombinedLoader(loaders, mode), trainer=Mock(world_size=1, default_root_dir="."))
    return TrainingData(loop, 0, DdpSampling()).source


LOADERS = {
    "indexed": lambda: {"a": loader(range(13)), "b": [loader(range(5)), loader(range(3), sampler=Rotated())]},
    "estimate": lambda: [loader(range(8), sampler=Overestimated()), loader(range(13))],
    "short streams": lambda: [loader(range(13)), loader(Stream(5)), loader(Stream(1))],
    "long stream": lambda: [loader(range(5)), loader(Stream(16)), loader(Stream(8))],
}


@pytest.mark.parametrize("kind", by_check(["indexed"], release=LOADERS))
@pytest.mark.parametrize("mode", by_check(["min_size"], release=MODES))
@pytest.mark.parametrize("size, lookahead", [(1, 0), *in_release((3, 0), (2, 1))])
def test_the_batches_are_those_of_the_combined_loader(kind: str, mode: Any, size: int, lookahead: int) -> None:
    for restarts in (False, True):
        combined, source = CombinedLoader(LOADERS[kind](), mode), source_of(LOADERS[kind](), mode)
        for epoch in range(2):
            combined.flattened[-1].sampler.epoch = epoch
            found: list[Any] = []
            while count := min(size, source.available(epoch, len(found), size + lookahead)):
                records: list[dict[str, Any]] = [{} for _ in range(count)]
                found += [source.read(epoch, len(found) + i, records[i]) for i in reversed(range(count))][::-1]
                source.commit(epoch, len(found), records)
                if restarts:
                    state, source = copy.deepcopy(source.state_dict()), source_of(LOADERS[kind](), mode)
                    source.load_state_dict(state)
            assert found == [batch for batch, *_ in combined]


def test_loaders_and_their_passes_are_shuffled_separately() -> None:
    samples: Any = range(20)
    source = source_of([DataLoader(samples, n, shuffle=True, collate_fn=tuple) for n in (20, 20, 10)], MODES[2])
    assert len({source.read(epoch, index, {})[i] for epoch in (0, 1) for index in (0, 1) for i in (0, 1)}) == 8


def test_the_sequential_mode_is_rejected() -> None:
    with pytest.raises(ConfigError, match="mode 'sequential'"):
        source_of([loader(range(3))] * 2, "sequential")


class TwoLosses(Plain):
    """Adds the losses of a long and a short loader."""

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return sum(Plain.training_step(self, part, batch_idx) for part in batch.values())


def test_a_resumed_fit_has_the_weights_of_plain_lightning(tmp_path: Path) -> None:
    def fit(name: str, wrap: Any = survive, stop_at: int = -1) -> dict[str, Any]:
        torch.manual_seed(0)
        quiet: Any = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = L.Trainer(
            default_root_dir=tmp_path / name,
            max_epochs=2,
            accumulate_grad_batches=2,
            callbacks=[Interrupts(stop_at)],
            **quiet,
        )
        loaders = {"long": DataLoader(Rows(), 4), "short": DataLoader(Subset(Rows(), range(7)), 3)}
        wrap(trainer).fit(TwoLosses(), loaders)
        return outcome(trainer)

    with pytest.raises(SystemExit):
        fit("resumed", stop_at=6)
    resumed = fit("resumed")
    torch.testing.assert_close(resumed, fit("once"), rtol=0, atol=0)
    torch.testing.assert_close(resumed, fit("plain", lambda trainer: trainer))
