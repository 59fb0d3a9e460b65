"""What a read changes in a loader's worker is observed there."""

from pathlib import Path

import pytest
from tracked_scripts import train

from tests.unit.programs.data.test_read_check import FOLLOWS_EPOCH, HARMLESS, script


def test_a_change_in_a_worker_is_rejected_by_name(tmp_path: Path, capsys) -> None:
    with pytest.raises(SystemExit, match="2"):
        train(tmp_path, script(FOLLOWS_EPOCH, num_workers=1))
    assert "reading changes dataset.epoch:" in capsys.readouterr().err


def test_a_cache_in_a_worker_gets_no_warning(tmp_path: Path, capsys) -> None:
    train(tmp_path, script(HARMLESS["an open shard"], num_workers=1))
    assert "warning" not in capsys.readouterr().out
