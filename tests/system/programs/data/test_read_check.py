"""What a read changes in a loader's worker is observed there."""

from pathlib import Path

import pytest
import torch
from torch.utils.data import Dataset
from tracked_scripts import train

from outlast.programs.data.indexed_loader import Batches, batches
from outlast.programs.data.read_check import UnrepeatableRead
from tests.unit.programs.data.test_read_check import FOLLOWS_EPOCH, HARMLESS, script


def test_a_change_in_a_worker_is_rejected_by_name(tmp_path: Path, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        train(tmp_path, script(FOLLOWS_EPOCH, num_workers=1))
    assert "reading changes dataset.epoch:" in capsys.readouterr().err


def test_a_cache_in_a_worker_gets_no_warning(tmp_path: Path, capsys) -> None:
    train(tmp_path, script(HARMLESS["an open shard"], num_workers=1))
    assert "warning" not in capsys.readouterr().out


class Halving(Dataset[torch.Tensor]):
    def __init__(self) -> None:
        self.x = torch.ones(4, 3)

    def __len__(self) -> int:
        return len(self.x)

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.x[index].mul_(0.5)


def test_an_edit_is_found_in_a_tensor_that_was_sent_through_shared_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    findings = list[UnrepeatableRead]()
    monkeypatch.setattr(Batches, "on_unrepeatable", findings.append)
    indexed = batches(Halving(), num_workers=1, multiprocessing_context="forkserver")
    indexed[0]
    indexed.close()
    assert findings == [UnrepeatableRead(["dataset.x"], has_position=False)]
