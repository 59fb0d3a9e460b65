"""Groups that are late for the first step after a resume, or for the end of the run."""

import pytest
from runs import Shell

from outlast.audit import audit
from outlast.core.events import read_events

SCRIPT = """
import os, pathlib, time, torch, outlast

def wait_for(name):
    while not pathlib.Path(name).exists():
        time.sleep(0.05)

def die_once(name):
    if not pathlib.Path(name).exists():
        os.mknod(name)
        os.kill(os.getpid(), 9)

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
if pathlib.Path("killed").exists():
    wait_for("run/done.json")
with outlast.run("run", model, optimizer, steps=4, microbatches=2) as run:
    for step in run:
        for _ in step:
            model(torch.randn(1)).sum().backward()
        if step == 3 and run.group == 0:
            die_once("killed")
        optimizer.step()
pathlib.Path(f"g{run.group} ended").touch()
if run.is_leader:
    wait_for("g0 ended")
    print("saving the model")
"""


def test_a_group_that_restarts_after_the_end_does_not_lead_too(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    for name, leader in (("first", "g1"), ("again", "g0")):
        launch = Shell(tmp_path / f"{name}.out", "outlast launch train.py --groups 2 --run-dir run", tmp_path)
        assert launch.end() == 0, launch.output()
        assert [line for line in launch.output().splitlines() if "saving the" in line] == [
            f"[{leader}] saving the model"
        ]


LATE_SCRIPT = """
import os, pathlib, signal, time, torch, outlast

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, steps=25, microbatches=2) as run:
    is_late = run.step and run.group == 0
    for step in run:
        for _ in step:
            while is_late and not pathlib.Path("committed 4").exists():
                time.sleep(0.05)
            model(torch.randn(1)).sum().backward()
        optimizer.step()
        pathlib.Path(f"committed {step}").touch()
        if step == 3:
            signal.raise_signal(signal.SIGTERM)
        time.sleep(0.3)
"""


@pytest.mark.timing
def test_a_resumed_group_that_misses_its_first_step_passes_the_audit(tmp_path):
    (tmp_path / "train.py").write_text(LATE_SCRIPT)
    for code in (143, 0):
        launch = Shell(tmp_path / f"{code}.out", "outlast launch train.py --groups 2 --run-dir run", tmp_path)
        assert launch.end() == code, launch.output()
    events = read_events(tmp_path / "run")
    assert audit(events).broken == ()
    assert any(e["kind"] == "heal" and e["group"] == 0 for e in events)
