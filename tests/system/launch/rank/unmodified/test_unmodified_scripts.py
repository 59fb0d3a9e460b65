"""A plain loop that doesn't call outlast gets instructions once, and fails."""

from pathlib import Path

from forked import outlast

from outlast.errors import EXIT_REFUSED

PRELUDE = """
import os, signal, sys, time, uuid, torch
from datetime import datetime
from torch import nn

def once(name):
    try:
        os.mknod(name)
    except FileExistsError:
        return False
    return True

def finish(model, out):
    if "--die-at-end" in sys.argv and once("died"):
        os.kill(os.getpid(), signal.SIGKILL)
    torch.save(model.state_dict(), f"{out}/final.pt")
    print("saved", file=open("writes", "a"))

out = "out/" + datetime.now().strftime("%H-%M-%S.%f")
os.makedirs(out)
data = torch.utils.data.TensorDataset(torch.randn(60, 4), torch.randn(60, 1))
data, _ = torch.utils.data.random_split(data, [48, 12])
layers = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))
"""
STEP = """
optimizer = torch.optim.SGD(layers.parameters(), 0.1)
layers(data[0][0]).sum().backward()
optimizer.step()
"""


def launch(directory: Path, script: str, *args: str, **env: str) -> tuple[int, str]:
    """Launch `PRELUDE` and a script in a directory, and return the exit code and output."""
    directory.mkdir(exist_ok=True)
    (directory / "train.py").write_text(PRELUDE + script)
    return resume(directory, "train.py", *args, **env)


def resume(directory: Path, *args: str, **env: str) -> tuple[int, str]:
    done = outlast("launch", "--run-dir=run", "--page=off", *args, cwd=directory, **env)
    return done.returncode, done.stdout + done.stderr


def test_plain_loop_gets_instructions_once_and_fails(tmp_path: Path) -> None:
    code, out = launch(tmp_path, f"{STEP}sys.exit()", "--groups=2")
    assert code == EXIT_REFUSED and out.count("outlast docs own-loop") == 1, out
    assert "exited without calling outlast.run" in out and "0 restarts" in out
    assert f"the logs are in {tmp_path}/run/logs" in out and "outlast audit" not in out, out
