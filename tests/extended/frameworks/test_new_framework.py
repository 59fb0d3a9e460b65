"""The integration in docs/internals/new-framework.md makes a toy framework resume and heal with identical weights."""

from pathlib import Path

import torch
from holds import Hold, hold_env
from runs import Shell

from outlast.audit import audit
from outlast.core.events import read_events
from tests.system.frameworks.test_new_framework import FRAMEWORK, train

SCRIPT = """
fit_and_survive(trainer := Trainer(), "run")
if trainer.is_main:
    torch.save(trainer.model.weight, "weight.pt")
"""


def test_it_survives_a_kill(tmp_path: Path) -> None:
    (tmp_path / "toy.py").write_text(FRAMEWORK + SCRIPT)
    line = "outlast launch toy.py --run-dir run --groups 2 --training.accumulation=exact --checkpoint.interval 2"
    line += ' --chaos "kill all at step 4"'
    launch = Shell(tmp_path / "out.txt", line, tmp_path, hold_env(Hold(0, groups=2), Hold(6, deaths=2)))
    assert launch.end() == 0, launch.output()
    assert "warning" not in launch.output()
    events = read_events(tmp_path / "run")
    assert not audit(events).broken
    assert torch.equal(torch.load(tmp_path / "weight.pt"), train(tmp_path / "alone").model.weight)
    assert any(e["kind"] == "died" for e in events)
