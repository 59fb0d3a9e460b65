"""A custom loop and its launcher need nothing of the built-in trainer, semi-synchronous training or the bucket."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from outlast.audit import audit
from outlast.events import read_events

ABSENT = ("tokenizers", "datasets", "pyarrow", "grain", "transformers", "matplotlib", "plotly", "torchft")
ABSENT += ("outlast.trainer.models", "outlast.trainer", "outlast.trainer.corpus")
ABSENT += ("outlast.semisync", "outlast.replication.bucket_recovery", "outlast.replication.round_log")
ABSENT += ("outlast.replication.transport.bucket", "outlast.replication.transport.bucket_store")
SCRIPT = """
import os, signal, sys, torch
from outlast import Microbatch, Run, Step, run as start

assert sys.modules["grain"] is sys.modules["outlast.trainer.models"] is None
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with start("plain", model, optimizer, steps=6, microbatches=2) as run:
    for step in run:
        if sys.argv[1:] and step == 3 and run.group == 1 and not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        for microbatch in step:
            assert isinstance(run, Run) and isinstance(step, Step) and isinstance(microbatch, Microbatch)
            microbatch.backward(model(torch.randn(2, 4)).square().mean(), 2)
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.full
def test_the_launcher_and_its_ranks_survive_a_kill_without_those_packages(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"import sys; sys.modules.update(dict.fromkeys({ABSENT}))")
    (tmp_path / "train.py").write_text(SCRIPT)
    env = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    launch = "-m", "outlast.cli", "launch", "train.py", "--run-dir=launched", "--groups=2", "--page=off", "--", "kill"
    for words in (["train.py"], launch):
        done = subprocess.run([sys.executable, *words], cwd=tmp_path, env=env, capture_output=True, timeout=300)
        assert done.returncode == 0, (done.stdout + done.stderr).decode()
    plain, launched = (audit(read_events(tmp_path / name)) for name in ("plain", "launched"))
    assert (tmp_path / "killed").exists() and launched.finished and launched.final_digest == plain.final_digest
