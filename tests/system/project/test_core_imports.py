"""The README's loop survives a kill without any extra, and its ranks import only a part of outlast."""

import json
import re
import subprocess
import sysconfig
import venv
from importlib.metadata import distribution
from pathlib import Path

from packaging.requirements import Requirement
from paths import ROOT
from readme import converted_loop

from outlast.audit import audit
from outlast.core.events import read_events
from tests.unit.project.test_packaging import BASE

LIBRARIES = [requirement.name for requirement in BASE]
UNUSED = re.compile(
    r"outlast\.(trainer|core\.semisync|hf|lightning|titan\.trainer|tools|audit)\b"
    r"|outlast\.core\.replication\.(healing\.(bucket_recovery|round_log)|transport\.bucket|lighthouse\.server)"
)
"""The modules that a synchronous custom loop with direct links has no use for."""
SCRIPT = """
import json, os, signal, sys, torch
import torch.nn.functional as F

torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(8, 4), torch.arange(8) % 2), 4, True)

def kill_once(*_):
    if os.environ.get("OUTLAST_GROUP") == "1" and run.step == 3 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

optimizer.register_step_pre_hook(kill_once)
{loop}
json.dump(list(sys.modules), open(f"modules-{{os.environ.get('OUTLAST_GROUP', 'plain')}}.json", "w"))
"""


def minimal_python(directory: Path) -> Path:
    """Return the interpreter of a new environment with outlast, `LIBRARIES` and their requirements, as links."""
    venv.create(directory, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", vars={"base": directory}))
    (site / "outlast.pth").write_text(str(ROOT / "src"))
    pending, entries = [(name, "") for name in LIBRARIES], set[Path]()
    for name, extra in pending:
        found = distribution(name)
        entries |= {Path(str(found.locate_file(file.parts[0]))) for file in found.files or () if file.parts[0] != ".."}
        for each in map(Requirement, found.requires or ()):
            if not each.marker or each.marker.evaluate({"extra": extra}):
                pending += {(each.name, option) for option in ("", *each.extras)} - {*pending}
    for entry in entries:
        (site / entry.name).symlink_to(entry)
    return directory / "bin/python"


def test_the_readmes_loop_survives_a_kill_without_extras(tmp_path: Path) -> None:
    python = minimal_python(tmp_path / "venv")
    assert subprocess.run([python, "-c", "import pyarrow"], capture_output=True).returncode
    (tmp_path / "train.py").write_text(SCRIPT.format(loop=converted_loop()))
    launch = ["-m", "outlast.cli", "launch", "train.py", "--run-dir=launched", "--groups=2"]
    for words in (["train.py"], [*launch, "--fault_tolerance.min_replica_size=2"]):  # so the killed group must heal
        done = subprocess.run([python, *words], cwd=tmp_path, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr
    assert "dashboard: http" in done.stdout and not re.search("Traceback|isn't installed", done.stdout + done.stderr)
    plain, launched = (audit(read_events(tmp_path / name)) for name in ("runs/mine", "launched"))
    assert (tmp_path / "killed").exists() and launched.finished and launched.final_digest == plain.final_digest

    for group in (0, 1):
        modules = json.loads((tmp_path / f"modules-{group}.json").read_text())
        assert "outlast.core.replication.coordinator" in modules and not [*filter(UNUSED.match, modules)]
