"""A single process that is stopped between the batches of a step saves the state of a whole step."""

import os
import signal
from pathlib import Path

import pytest
import torch
from forked import FRAMEWORKS
from paths import PROGRAMS_DIR
from runs import Shell, eventually

from outlast.errors import EXIT_OK, EXIT_STOPPED
from tests.system.lightning.test_parity import assert_same

SCRIPT = str(PROGRAMS_DIR / "lightning_mid_step.py")


@pytest.mark.parametrize(("program", "is_abandoned"), [("plain", True), ("hook", False), ("validation", False)])
def test_a_stop_in_mid_step_changes_no_bit(program: str, is_abandoned: bool, tmp_path: Path) -> None:
    (tmp_path / "gate").touch()
    process = Shell(tmp_path / "stopped.txt", f"python {SCRIPT} {program}", tmp_path, server=FRAMEWORKS)
    eventually((tmp_path / "waiting").exists, "a batch waits at the gate")
    os.kill(process.pid, signal.SIGTERM)
    assert process.end() == EXIT_STOPPED, process.output()
    assert ("abandoning step 7" in process.output()) == is_abandoned, process.output()
    for directory in (tmp_path, tmp_path / "once"):
        assert FRAMEWORKS.record(directory, [SCRIPT, program]) == EXIT_OK
    assert_same(torch.load(tmp_path / "outcome.pt"), torch.load(tmp_path / "once/outcome.pt"))
