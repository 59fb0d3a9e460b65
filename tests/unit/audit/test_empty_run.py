"""A run without a committed step neither passes nor fails the audit."""

from pathlib import Path

import pytest
from fake_run import FakeRun

from outlast.audit import audit_command
from outlast.core.events import EventLog


def test_a_run_without_steps_has_nothing_to_check(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = FakeRun(plain=True)
    run.start(0)
    log = EventLog(tmp_path, "g0.life1", group=0, life="life1", rank=0)
    for event in run.events:
        log.emit(
            event["kind"], **{k: v for k, v in event.items() if k not in ("v", "t", "kind", "group", "life", "rank")}
        )
    log.close()
    assert audit_command([str(tmp_path)]) == 2
    out = capsys.readouterr().out
    assert "nothing to check" in out and "all checks passed" not in out
