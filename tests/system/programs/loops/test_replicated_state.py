"""The ranks of a script with its own loops copy and store what they share only once, and keep what they don't."""

from pathlib import Path

import torch
from forked import TORCH, outlast
from safetensors.torch import load_file

from outlast.errors import EXIT_OK
from outlast.launch.helpers.lighthouse import free_port
from tests.system.programs.loops.test_launch import launch, write

SCRIPT = """
import time
from torch.distributed.optim import ZeroRedundancyOptimizer
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
layers = [nn.Linear(4, 256), nn.BatchNorm1d(256), *(nn.Linear(256, 256) for _ in range(4))]
model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers), broadcast_buffers=False)
optimizer = torch.optim.AdamW(model.parameters(), 0.001)
divided = nn.parallel.DistributedDataParallel(network())
divided_optimizer = ZeroRedundancyOptimizer(divided.parameters(), torch.optim.AdamW, lr=0.01)
own = network()
own_optimizer = torch.optim.AdamW(own.parameters(), 0.01)
own.register_buffer("zeros", torch.zeros((2, 3) if rank else (3, 2)))
torch.manual_seed(rank)

if "FAULTS" in os.environ:
    from outlast.core.checkpoint.host_buffer import HostBuffer
    def borrow(buffer, num_bytes, original=HostBuffer.borrow):
        os.makedirs(f"{os.environ['FAULTS']}/borrowed/{rank}/{num_bytes}", exist_ok=True)
        return original(buffer, num_bytes)
    HostBuffer.borrow = borrow

def await_checkpoint():
    while "FAULTS" in os.environ and not os.path.exists("run/checkpoints/step-00000004"):
        time.sleep(0.01)

for step in range(8):
    x = torch.randn(4, 4)
    sum(each(x).square().mean() for each in (model, divided, own)).backward()
    for each in (optimizer, divided_optimizer, own_optimizer):
        each.step()
        each.zero_grad()
    if step == 6:
        await_checkpoint()
        fault(True)
values = [[t.tolist() for t in each.state_dict().values()] for each in (model, divided, own)]
of_ranks = [None, None]
torch.distributed.all_gather_object(of_ranks, [values, torch.rand(1).item()])
if rank == 0:
    torch.save(model.module.state_dict(), "weights.pt")
finish(of_ranks)
"""


def run_under_torchrun(directory: Path) -> str:
    """Return what a directory's script passes to `finish` on two ranks without outlast."""
    torchrun = ["-m", "torch.distributed.run", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    _, out = TORCH.run(directory / "plain", [*torchrun, "--nproc-per-node=2", "../train.py"])
    assert (directory / "plain" / "result").exists(), out
    return (directory / "plain" / "result").read_text()


def test_equal_state_is_held_and_stored_once_and_each_rank_gets_its_own_back(tmp_path: Path) -> None:
    write(tmp_path, SCRIPT)
    store = tmp_path / "store"
    code, out = launch(tmp_path, "--ranks-per-group=2", "--checkpoint.async_mode=async", f"--checkpoint.store={store}")
    assert code == EXIT_OK and "verified the resume" in out and "warning:" not in out, out
    assert (tmp_path / "host" / "result").read_text() == run_under_torchrun(tmp_path)

    weights = torch.load(tmp_path / "plain" / "weights.pt")
    shared_bytes = 3 * sum(t.nbytes for t in weights.values())  # with AdamW's two moments
    run_dir = tmp_path / "host" / "run"
    for rank in range(2):
        borrowed = max(int(path.name) for path in (tmp_path / "borrowed" / str(rank)).iterdir())
        assert 0.45 * shared_bytes < borrowed < 0.6 * shared_bytes
    files = (run_dir / "checkpoints" / "step-00000008").glob("*.safetensors")
    assert sum(file.stat().st_size for file in files) < 1.2 * shared_bytes

    assert outlast("download", store, tmp_path / "download", "--weights").returncode == EXIT_OK
    downloaded = load_file(tmp_path / "download" / "model.safetensors")
    assert all(torch.equal(downloaded[f"model.module.{name}"], t) for name, t in weights.items())
