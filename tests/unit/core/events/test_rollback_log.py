"""Tests of the rollback log."""

from pathlib import Path

from outlast.core.events import rollback_log
from outlast.core.events.rollback_log import Rollback


def test_a_partial_line_does_not_hide_the_next_rollback(tmp_path: Path) -> None:
    first, second, file = Rollback("a", 1, 1.0), Rollback("b", 2, 2.0), tmp_path / "undone.jsonl"
    rollback_log.append(tmp_path, first)
    rollback_log.append(tmp_path, first)
    assert file.read_text() == 2 * rollback_log.to_line(first)
    file.write_text(file.read_text()[:-10])
    rollback_log.append(tmp_path, second)
    assert rollback_log.read_all(tmp_path) == [first, second]
