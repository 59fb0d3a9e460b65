"""The runs of docs/guides/getting-started.md, concepts.md and own-loop.md match plain PyTorch, also through a kill."""

import os
from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import Forked
from manual import code_block, command
from runs import Shell, end_all

from outlast.errors import EXIT_REFUSED, EXIT_STOPPED

PREAMBLE = """\
import copy
import math

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(1)
model = nn.Linear(6, 3)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
inputs = torch.randn(64, 6)
loader = DataLoader(TensorDataset(inputs, inputs[:, :3].argmax(1)), BATCH_SIZE)
val_loader = DataLoader(TensorDataset(inputs, inputs[:, :3].argmin(1)), 16)
"""
"""Defines the names that the pages assume. The validation loss only rises, so the best weights must survive a kill."""
PLAIN_EPOCHS = """\
best_loss = math.inf
for epoch in range(10):
    losses = []
    for x, y in loader:
        optimizer.zero_grad()
        (loss := F.cross_entropy(model(x), y)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses.append(loss.item())
    scheduler.step()
    val_loss = sum(F.cross_entropy(model(x), y).item() for x, y in val_loader) / len(val_loader)
    if val_loss < best_loss:
        best_loss = val_loss
        torch.save(model.state_dict(), "best.pt")
    print(epoch, sum(losses) / len(losses), val_loss, sep=",", file=open("log.csv", "a"))
"""
"""The script that docs/guides/own-loop.md converts."""
SAVE_MODEL = 'torch.save(model.state_dict(), "model.pt")\n'
STOPPED_EPOCHS = f"""\
import os, signal, sys

del optimizer, scheduler
rate = float(sys.argv[2])
optimizer = torch.optim.AdamW(model.parameters(), lr=rate)
for epoch in range(10):
    for x, y in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
    if epoch == 3 and rate == 0.01:
        os.kill(os.getpid(), signal.SIGTERM)
{SAVE_MODEL}"""
"""Takes `--lr RATE`, and is preempted while it has the guide's first rate."""
KILL = '--chaos "kill all at step 20"'


def write(directory: Path, code: str, batch_size: int = 8) -> Path:
    """Write `train.py` into a new directory, and return the directory."""
    directory.mkdir()
    (directory / "train.py").write_text(PREAMBLE.replace("BATCH_SIZE", str(batch_size)) + code)
    return directory


def python(directory: Path) -> Path:
    """Run `python train.py` in a directory, and return the directory."""
    out = directory / "out.txt"
    assert Forked(["train.py"], out, None, os.environ, directory).wait(120.0) == 0, out.read_text()
    return directory


def guide_command(marker: str, directory: Path) -> str:
    """Return a command of the guide for one GPU, with a directory as its bucket."""
    return command("getting-started", marker).replace("s3://bucket", str(directory))


def shell(directory: Path, line: str, code: int = 0) -> str:
    """Run a command in a directory, check its exit code, and return its output."""
    process = Shell(directory / f"{line.split()[1]}.out", line, directory)
    try:
        assert process.end() == code, f"{line}\n{process.output()}"
    finally:
        end_all()
    return process.output()


def read_log(directory: Path) -> list[list[float]]:
    return [[*map(float, line.split(","))] for line in (directory / "log.csv").read_text().splitlines()]


def test_tutorial_resumes_an_unchanged_script(tmp_path: Path) -> None:
    plain = python(write(tmp_path / "plain", PLAIN_EPOCHS + SAVE_MODEL))
    launched = write(tmp_path / "launched", PLAIN_EPOCHS + SAVE_MODEL)
    report = shell(launched, command("getting-started", "outlast rehearse"))
    assert code_block("getting-started", "IDENTICAL") in report and "lr_scheduler" not in report

    launch = guide_command("outlast launch", tmp_path).replace(" -- ", f" --checkpoint.interval=5 {KILL} -- ")
    output = shell(launched, launch)
    assert "killed by SIGKILL" in output and "resumed from step" in output
    torch.testing.assert_close(torch.load(launched / "model.pt"), torch.load(plain / "model.pt"), rtol=0, atol=0)


def test_tutorial_changes_the_rate_on_a_new_machine_and_downloads_the_model(tmp_path: Path) -> None:
    first, second, laptop = (write(tmp_path / name, STOPPED_EPOCHS) for name in ("first", "second", "laptop"))
    shell(first, guide_command("outlast launch", tmp_path), EXIT_STOPPED)
    assert "--allow-change AdamW.lr" in shell(second, guide_command("mine -- --lr 0.001", tmp_path), EXIT_REFUSED)
    assert "resumed from step" in shell(second, guide_command("--allow-change AdamW.lr --", tmp_path))
    for name in ("status", "logs", "download"):
        shell(laptop, guide_command(f"outlast {name}", tmp_path))
    torch.testing.assert_close(torch.load(laptop / "result/model.pt"), torch.load(second / "model.pt"), rtol=0, atol=0)


def test_tutorial_doubles_the_batch_on_two_groups(tmp_path: Path) -> None:
    plain = python(write(tmp_path / "plain", PLAIN_EPOCHS + SAVE_MODEL, batch_size=16))
    ported = write(tmp_path / "ported", f"{code_block('own-loop', 'best_weights')}    {SAVE_MODEL}")
    launch = command("concepts", "--data-parallel 2").replace("kill every 30s", "kill g0 at step 5")
    assert "killed by SIGKILL" in shell(ported, launch)
    shell(ported, command("concepts", "outlast audit"))
    torch.testing.assert_close(torch.load(ported / "model.pt"), torch.load(plain / "model.pt"))


@pytest.mark.parametrize("stops_early", [False, *in_full(True)])
def test_guide_keeps_the_best_weights_through_a_kill(tmp_path: Path, stops_early: bool) -> None:
    plain = python(write(tmp_path / "plain", PLAIN_EPOCHS))
    code = code_block("own-loop", "best_weights")
    if stops_early:
        stop = "".join(f"        {line}\n" for line in code_block("own-loop", "bad_epochs").splitlines())
        code = "bad_epochs = 0\n" + code.replace("\nif run.is_leader", f"{stop}if run.is_leader")
    alone, groups = python(write(tmp_path / "alone", code)), write(tmp_path / "groups", code)
    torch.testing.assert_close(torch.load(alone / "best.pt"), torch.load(plain / "best.pt"))
    torch.testing.assert_close(read_log(alone), read_log(plain)[: 4 if stops_early else 10], rtol=1e-5, atol=0)

    launch = f"{command('own-loop', 'outlast launch')} --checkpoint.interval=5 {KILL}"
    assert "killed by SIGKILL" in shell(groups, launch)
    torch.testing.assert_close(torch.load(groups / "best.pt"), torch.load(alone / "best.pt"), rtol=0, atol=0)
    assert {*map(tuple, read_log(groups))} <= {*map(tuple, read_log(alone))}


def test_guide_extends_a_finished_run(tmp_path: Path) -> None:
    code = code_block("own-loop", "best_weights")
    directory = python(write(tmp_path / "run", code))
    arguments = code_block("own-loop", "allow_change").strip().removeprefix("outlast.run(..., ")
    script = directory / "train.py"
    script.write_text(script.read_text().replace("epochs=10)", arguments))
    assert [row[0] for row in read_log(python(directory))] == [*range(20)]
