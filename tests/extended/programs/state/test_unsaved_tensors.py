"""Groups whose hosts round a table, or the scales of a frozen layer, differently."""

from pathlib import Path

import pytest
from runs import Shell

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_STOPPED

SCRIPT = """
import os, signal, torch, outlast

class Scaled(torch.nn.Linear):
    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[prefix + "scales"] = self.scales

torch.manual_seed(0)
model = torch.nn.Sequential(Scaled(4, 4).requires_grad_(False), torch.nn.Linear(4, 2))
model[0].scales, model.table = torch.rand(4), torch.rand(4)
if os.environ["OUTLAST_GROUP"] == "1":
    {differing} += 1e-7
optimizer = torch.optim.SGD(model[1].parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=12, microbatches=1) as run:
    for step in run:
        for _ in step:
            model(torch.randn(3, 4) * model[0].scales + model.table).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == int(os.environ["STOP"]):
            os.kill(os.getpid(), signal.SIGTERM)
"""


def launch(directory: Path, differing: str, options: str, stop: int = 0) -> Shell:
    (directory / "train.py").write_text(SCRIPT.format(differing=differing))
    line = f"outlast launch train.py --data-parallel 2 --run-dir run --page off {options}"
    return Shell(directory / f"{stop}.out", line, directory, {"STOP": str(stop)})


def test_groups_name_a_table_that_they_round_differently(tmp_path: Path) -> None:
    run = launch(tmp_path, "model.table", "--fault_tolerance.min_replica_size=2")
    assert run.end() == 0 and "warning: model.table isn't saved, and differs slightly" in run.output()


@pytest.mark.parametrize(
    "mode",
    ["--fault_tolerance.mixed_hardware", "--fault_tolerance.semi_sync_method=diloco --fault_tolerance.sync_steps=2"],
)
def test_a_host_with_other_scales_resumes_if_the_hardware_may_differ(tmp_path: Path, mode: str) -> None:
    assert launch(tmp_path, "model[0].scales", f"{mode} --groups 1", stop=2).end() == EXIT_STOPPED
    run = launch(tmp_path, "model[0].scales", f"{mode} --groups 2 --fault_tolerance.min_replica_size=2")
    assert run.end() == 0 and "warning" not in run.output(), run.output()
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken
