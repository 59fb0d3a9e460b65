"""Buffers and float64 parameters in semi-synchronous rounds, when a group is killed while its peer evaluates."""

from pathlib import Path

import pytest
import torch
from runs import Shell

from outlast.audit import audit
from outlast.core.events import read_events

SCRIPT = """import os, pathlib, signal, time, torch, outlast
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
model.scale = torch.nn.Parameter(torch.ones(4, dtype=torch.float64))
model.register_buffer("mask", torch.tensor([0, 0, 0, -torch.inf]))
model.register_buffer("counter", torch.tensor(2**60))
optimizer = torch.optim.SGD(model.parameters(), 0.05)

def loss():
    x = torch.randn(8, 4)
    return ((model(x) * model.scale + model.mask).softmax(-1) - x).square().mean()

is_victim, killed = os.environ["ROLE"] == "victim", pathlib.Path("killed")
is_restarted = killed.exists()
pathlib.Path(os.environ["ROLE"] + ".started").touch()
while not (os.path.exists("survivor.started") and os.path.exists("victim.started")):  # or one may finish alone
    time.sleep(0.05)
with outlast.run("run", model, optimizer, steps=60, microbatches=2) as run:
    for step in run:
        for _ in step:
            loss().backward()
        optimizer.step()
        optimizer.zero_grad()
        model.counter += step.skipped is None
        if is_victim and is_restarted:
            pathlib.Path("back").touch()
        elif is_victim and step >= 6 and int(os.environ["RANK"]) == 0:
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif killed.exists() and not os.path.exists("back"):
            time.sleep(0.5)
        if step % 3 == 0 and not step.is_extra:
            for microbatch in run.evaluation(2):
                microbatch.count(loss(), 1)
if int(os.environ["RANK"]) == 0:
    torch.save(model.state_dict(), os.environ["ROLE"] + ".pt")
"""


@pytest.mark.parametrize(("victim_ranks", "has_bucket"), [(2, False), (1, True)])
def test_the_groups_end_with_equal_and_exact_buffers(tmp_path: Path, victim_ranks: int, has_bucket: bool) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    settings = ["semi_sync_method=diloco", "sync_steps=3", "group_size=2", "interface=lo", "detection=4", "codec=int8"]
    settings += [f"bucket={tmp_path / 'bucket'}"] if has_bucket else []
    flags = " ".join(f"--fault_tolerance.{setting}" for setting in settings)
    line = f"outlast launch train.py --run-dir run --with-others --groups 1 --page off --data-parallel 2 {flags}"
    env = {"OUTLAST_TOKEN": "a token for this test"}
    first = Shell(tmp_path / "first.out", line, tmp_path, env | {"ROLE": "survivor"})
    victim = Shell(
        tmp_path / "victim.out", f"{line} --ranks-per-group {victim_ranks}", tmp_path, env | {"ROLE": "victim"}
    )
    assert (first.end(), victim.end()) == (0, 0), first.output() + victim.output()
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and not report.broken and (tmp_path / "back").exists(), victim.output()
    one, other = (torch.load(tmp_path / f"{role}.pt") for role in ("survivor", "victim"))
    torch.testing.assert_close(one, other, rtol=0, atol=0)
    assert one["counter"] - 2**60 >= 60 and one["counter"] - 2**60 <= 120 and one["mask"][-1] == -torch.inf
    assert one["1.running_mean"].any() and (one["scale"] != 1).any()
