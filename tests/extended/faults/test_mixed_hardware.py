"""Synchronous training on groups whose kernels differ, because one host uses no vector instructions."""

import subprocess
import sys
from collections import Counter, defaultdict
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import EXACT
from paths import PROGRAMS_DIR
from runs import Shell, eventually, settings, user_env

from outlast.audit import audit
from outlast.core.events import from_ranges, read_events

pytestmark = [
    pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="needs vector instructions"),
]
OLD_CPU = {"ATEN_CPU_CAPABILITY": "default"}
MIXED = "--fault_tolerance.mixed_hardware"
LOOP = PROGRAMS_DIR / "mixed_loop.py"
LIGHTNING = """
import lightning as L, torch
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.GELU(), torch.nn.Linear(64, 32))

    def training_step(self, x):
        return (self.net(x) - x).square().mean()

    def validation_step(self, x):
        self.log("held out", self.training_step(x))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

L.seed_everything(0)
loader = torch.utils.data.DataLoader(torch.randint(64, (160, 32)) / 64, 8, shuffle=True)
callbacks = [EarlyStopping("held out"), EMAWeightAveraging()]
trainer = L.Trainer(max_epochs=3, accumulate_grad_batches=4, accelerator="cpu", callbacks=callbacks)
trainer.fit(Model(), loader, torch.utils.data.DataLoader(loader.dataset[:32], 8))
"""


def events_in(directory):
    return read_events(directory / "run") if (directory / "run" / "events").exists() else []


def start(directory, name, line, env=()):
    """Start one host's launcher. The fork server of the tests has chosen its kernels already."""
    shared = "--run-dir run --with-others --fault_tolerance.interface=lo --page off"
    command, _, args = line.partition(" -- ")
    if ".py" in command:  # the built-in trainer rejects a script's options
        shared += f" {' '.join(EXACT)}"
    line = f"outlast launch {command} {shared} {f'-- {args}' * bool(args)}"
    return Shell(directory / f"{name}.out", line, directory, {"OUTLAST_TOKEN": "", **dict(env)}, anew=True)


def train(directory, program, args="", groups=2, env=()):
    """Train with `groups` groups on a new host and one on an old host, and return the events of the audited run."""
    flags = f"{MIXED} --fault_tolerance.min_replica_size={groups + 1} -- {args}"
    hosts = [start(directory, "new", f"{program} --groups {groups} {flags}", env)]
    eventually(lambda: events_in(directory), "the new host has the first group numbers")
    hosts.append(start(directory, "old", f"{program} --groups 1 {flags}", OLD_CPU | dict(env)))
    assert [host.end() for host in hosts] == [0, 0], "".join(host.output() for host in hosts)
    assert all(host.output().count("notice: with mixed hardware") == 1 for host in hosts)
    report = audit(events := events_in(directory))
    assert report.broken == () and report.finished and "different hardware" in report.nondeterminism
    assert report.digests_equal or "MOMENTS" in env  # a leader that dies may have logged a state that is lost
    return events


def plain_weights(directory, env=()):
    subprocess.run([sys.executable, LOOP, "plain"], cwd=directory, env=user_env() | dict(env), check=True)
    return torch.load(directory / "plain.pt")


def assert_same_weights_in_each_step(directory):
    by_step = defaultdict(set)
    for line in (directory / "weights.log").read_text().splitlines():
        step, _, digest = line.split()
        by_step[step].add(digest)
    assert len(by_step) == 40 and all(len(digests) == 1 for digests in by_step.values())


def heals_after_step_0(events):
    return [e for e in events if e["kind"] == "heal" and e["step"]]


def test_groups_stay_identical_and_the_slow_one_takes_less(tmp_path: Path) -> None:
    events = train(tmp_path, LOOP)
    assert_same_weights_in_each_step(tmp_path)
    assert not heals_after_step_0(events)
    counts = Counter[str]()
    for commit in (e for e in events if e["kind"] == "commit" and e["group"] == 0):
        counts.update({name.partition(":")[0]: len(from_ranges(held, 8)) for name, held in commit["by"].items()})
    assert counts.total() == 40 * 8 and counts["g100"] < min(counts["g0"], counts["g1"])
    new, old = plain_weights(tmp_path), plain_weights(tmp_path, OLD_CPU)
    assert not all(torch.equal(new[name], old[name]) for name in new), "the kernels really differ"
    torch.testing.assert_close(torch.load(tmp_path / "last.pt"), new, rtol=0, atol=2e-5)


def test_a_kill_during_the_copy_leaves_no_mixture(tmp_path: Path) -> None:
    faults = "0:5:copy2 100:15:copy3 1:25:top"
    train(tmp_path, LOOP, env={"MOMENTS": faults, "STRUCK": str(tmp_path)})
    assert all((tmp_path / fault).exists() for fault in faults.split())
    assert_same_weights_in_each_step(tmp_path)
    torch.testing.assert_close(torch.load(tmp_path / "last.pt"), plain_weights(tmp_path), rtol=0, atol=2e-5)


@pytest.mark.parametrize("case", ["sharded", *in_full("prodigy")])
def test_other_loops(tmp_path: Path, case: str) -> None:
    events = train(tmp_path, f"{LOOP} --ranks-per-group {1 + (case == 'sharded')}", case, groups=1)
    assert_same_weights_in_each_step(tmp_path)
    assert case == "prodigy" or not heals_after_step_0(events)


@pytest.mark.parametrize(
    ("program", "args"),
    [
        pytest.param("", "", id="trainer"),
        *in_full(
            pytest.param(PROGRAMS_DIR / "hf_trainer.py", "causal plain", id="transformers"),
            pytest.param("fit.py", "", id="lightning"),
        ),
    ],
)
def test_other_front_ends(tmp_path: Path, program: str, args: str) -> None:
    (tmp_path / "fit.py").write_text(LIGHTNING)
    events = train(tmp_path, program or " ".join(settings(training__steps=20)), args, groups=1, env={"STEPS": "14"})
    assert not heals_after_step_0(events)
    assert {e["group"] for e in events if e["kind"] == "digest"} == {0, 100}


EARLY_STOP = """
import math, sys, torch, outlast

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(32, 64), torch.nn.GELU(), torch.nn.Linear(64, 32))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
data, best = [*torch.randint(64, (8, 8, 32)) / 64], math.inf
with outlast.run("run", model, optimizer, scheduler, data=data, epochs=12, microbatches=4, digest_every=1) as run:
    for epoch in run.epochs():
        for _, step in epoch.steps():
            for x in step:
                (model(x) - x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        loss = (model(data[0]) - data[0]).square().mean().item() + 1e-9 * run.group  # as if by rounding
        scheduler.step(loss)
        best = min(best, loss)
        if epoch == 8 and run.is_leader == (sys.argv[1] == "leader"):
            break
if run.is_leader:
    print(f"leads after step {run.step}, with a best loss: {best < 1}")
"""


@pytest.mark.parametrize(("stopping", "steps"), [("leader", 18), *in_full(("others", 24))])
def test_the_leader_decides_whether_to_stop_early(tmp_path: Path, stopping: str, steps: int) -> None:
    (tmp_path / "train.py").write_text(EARLY_STOP)
    train(tmp_path, "train.py", stopping)
    lines = "".join((tmp_path / f"{host}.out").read_text() for host in ("new", "old")).splitlines()
    expected = f"leads after step {steps}, with a best loss: True"
    assert [line.partition(" ")[2] for line in lines if "leads after" in line] == [expected]
    again = start(tmp_path, "again", f"train.py --groups 1 --fault_tolerance.min_replica_size=1 {MIXED} -- {stopping}")
    assert again.end() == 0 and expected in again.output(), again.output()


def test_the_rejection_names_the_option_with_which_the_run_resumes(tmp_path: Path) -> None:
    line = f"{LOOP} --groups 1 --fault_tolerance.min_replica_size=2"
    first, second = (start(tmp_path, name, line) for name in ("first", "second"))
    eventually(lambda: any(e["kind"] == "commit" and e["step"] > 2 for e in events_in(tmp_path)), "training has begun")
    second.popen.terminate()
    assert second.end() == 143
    old = start(tmp_path, "old", line, OLD_CPU)
    assert old.end() == 2 and MIXED in old.output(), old.output()
    first.popen.terminate()
    assert first.end() == 143
    alone = start(tmp_path, "alone", f"{LOOP} --groups 1", OLD_CPU)
    assert alone.end() == 2 and MIXED in alone.output(), alone.output()
    resumed = start(tmp_path, "resumed", f"{LOOP} --groups 1 --fault_tolerance.min_replica_size=1 {MIXED}", OLD_CPU)
    assert resumed.end() == 0 and "resumed from step" in resumed.output(), resumed.output()
    report = audit(events_in(tmp_path))
    assert report.broken == () and report.finished
