"""With the NCCL backend of torch 2.15 and later, every process group binds the GPU on which its rank trains."""

from pathlib import Path

import pytest
from cases import in_full
from simgpu.runner import Runner

from tests.system.gpu.test_nccl_binding import CHECKED

SCRIPT = """
import sys, torch, outlast

torch.backends.cudnn.benchmark = "benchmark" in sys.argv
if "own" in sys.argv:
    torch.distributed.init_process_group("nccl")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=3, microbatches=4) as run:
    for step in run:
        for _ in step:
            model(torch.randn(2, 4, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.mark.parametrize("option", ["own", *in_full("benchmark")])
def test_ranks_with_two_gpus_bind_their_first(gpu: Runner, tmp_path: Path, option: str) -> None:
    """With `own`, the script creates the default process group. The other case also gets one notice."""
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ["--groups=2", "--ranks-per-group=2", "--gpus-per-rank=2", "--run-dir=run", "--page=off"]
    flags += ["--fault_tolerance.min_replica_size=2", "--fault_tolerance.process_group=nccl"]
    result = gpu.outlast("launch", "train.py", *flags, "--", option, cwd=tmp_path, gpus=8, env=CHECKED, timeout_s=150)
    assert result.code == 0 and "is bound to" not in result.output, result.output
    assert result.output.count("notice: cudnn.benchmark is turned off during the run") == (option == "benchmark")
