"""The manual's ports from torchft end with the weights that their originals have on the installed torchft."""

import os
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
from forked import Forked, outlast
from manual import code_block, command

from outlast.core.events import read_events
from outlast.launch.helpers.lighthouse import free_port

pytest.importorskip("torchft")

ON_LOOPBACK = """import functools, socket, torch, torchft
socket.gethostname = lambda: "127.0.0.1"
store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
addresses = {"hostname": "127.0.0.1", "store_addr": "127.0.0.1", "store_port": store.port}
torchft.Manager = functools.partial(torchft.Manager, **addresses)
"""
"""Stands in for torchrun's store, and keeps torchft from announcing this host's name."""
DILOCO_ORIGINAL = """\
import torch
import torch.nn.functional as F
import os
import torchft
from torchft.local_sgd import DiLoCo

torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)

def get_batch(number):
    x = torch.randn(16, 8, generator=torch.Generator().manual_seed(number))
    return x, x.sum(1, keepdim=True)

def load_state_dict(state):
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])

def state_dict():
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

group = int(os.environ["REPLICA_GROUP_ID"])
manager = torchft.Manager(
    torchft.ProcessGroupGloo(), load_state_dict, state_dict, min_replica_size=2, replica_id=str(group), init_sync=False,
    use_async_quorum=False,
)
outer_optimizer = torch.optim.SGD(model.parameters(), 0.7, momentum=0.9, nesterov=True)
with DiLoCo(manager, [model], optimizer, outer_optimizer, sync_every=4):
    while (completed := manager.current_step()) < 3:
        for inner_step in range(4):
            optimizer.zero_grad()
            x, y = get_batch(8 * completed + 4 * group + inner_step)
            F.mse_loss(model(x), y).backward()
            optimizer.step()
if manager.participating_rank() == 0:
    torch.save(model.state_dict(), "model.pt")
"""
"""The page's DDP loop with DiLoCo. The page says that both have the same port."""


def write_script(directory: Path, marker: str, omitted: str, prefix: str = "") -> None:
    """Write one side of a diff to `train.py`, without the lines that begin with `omitted`."""
    lines = (line[1:] for line in code_block("torchtitan", marker).splitlines() if not line.startswith(omitted))
    directory.mkdir(exist_ok=True)
    (directory / "train.py").write_text(prefix + "\n".join(lines) + "\n")


def start_lighthouse(directory: Path, stack: ExitStack) -> str:
    """Start the lighthouse of the page's first terminal on a free port, and return its address."""
    address = f"127.0.0.1:{free_port()}"
    words = shlex.split(command("trainer", "outlast lighthouse --bind").replace("127.0.0.1:29510", address))[1:]
    words += ["--min-replicas=2", "--http=none", "--state=none"]
    log = directory / "lighthouse.log"
    server = Forked(["-m", "outlast.cli", *words], log, None, os.environ, directory)
    stack.callback(server.kill)
    return address


def train_with_torchft(directory: Path) -> None:
    with ExitStack() as stack:
        env = os.environ | {"RANK": "0", "WORLD_SIZE": "1", "GLOO_SOCKET_IFNAME": "lo"}
        env["TORCHFT_LIGHTHOUSE"] = f"http://{start_lighthouse(directory, stack)}"
        groups = []
        for group in "01":
            groups.append(
                subprocess.Popen([sys.executable, "train.py"], cwd=directory, env=env | {"REPLICA_GROUP_ID": group})
            )
            stack.callback(groups[-1].kill)
        assert [process.wait(240) for process in groups] == [0, 0]


@pytest.mark.parametrize("name", ["ddp", "diloco"])
def test_a_port_has_the_weights_of_its_original(tmp_path: Path, name: str) -> None:
    original, port = tmp_path / "original", tmp_path / "port"
    write_script(original, '"runs/ddp"', omitted="+", prefix=ON_LOOPBACK)
    if name == "diloco":
        (original / "train.py").write_text(ON_LOOPBACK + DILOCO_ORIGINAL)
    write_script(port, '"runs/ddp"', omitted="-")
    train_with_torchft(original)
    done = outlast(*shlex.split(command("torchtitan", f"--run-dir runs/{name}"))[1:], "--page=off", cwd=port)
    assert done.returncode == 0, done.stdout + done.stderr
    torch.testing.assert_close(torch.load(port / "model.pt"), torch.load(original / "model.pt"))


def test_three_terminals(tmp_path: Path) -> None:
    write_script(tmp_path, '"runs/ddp"', omitted="-")
    with ExitStack() as stack:
        address, launchers = start_lighthouse(tmp_path, stack), []
        for name in ("left", "right"):
            words = shlex.split(command("trainer", f"29510 --run-dir runs/{name}").replace("127.0.0.1:29510", address))[
                1:
            ]
            log = tmp_path / f"{name}.log"
            launchers.append(Forked(["-m", "outlast.cli", *words, "--page=off"], log, None, os.environ, tmp_path))
            stack.callback(launchers[-1].kill)
        assert [each.wait(240) for each in launchers] == [0, 0], log.read_text()
    commits = [event for event in read_events(tmp_path / "runs/right") if event["kind"] == "commit"]
    assert (tmp_path / "model.pt").exists() and len(commits[-1]["by"]) == 2, log.read_text()


@pytest.mark.parametrize("prefix", ["", "import os; os.environ.setdefault('REPLICA_GROUP_ID', '0')\n"])
def test_an_unchanged_script_is_pointed_to_the_page(tmp_path: Path, prefix: str) -> None:
    write_script(tmp_path, '"runs/ddp"', omitted="+", prefix=prefix)
    done = outlast("launch", "train.py", "--groups=1", "--page=off", cwd=tmp_path)
    output = done.stdout + done.stderr
    assert done.returncode == 2 and "`outlast docs torchtitan`" in output and "Traceback" not in output, output
