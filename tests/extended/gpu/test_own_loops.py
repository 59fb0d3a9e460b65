"""A script with its own loops on simulated GPUs: it has its plain bits, and a step never waits for the GPU."""

from pathlib import Path

import pytest
from simgpu.runner import Runner

from outlast.core.events import read_events
from outlast.errors import EXIT_OK
from tests.system.programs.loops.test_launch import OPTIONS, write

MIXED_PRECISION = """
from simgpu.library import counters
loader = DataLoader(Noisy(48), 4, shuffle=True, pin_memory=True)
optimizer = torch.optim.AdamW(model.cuda().parameters(), 0.01, fused=True)
scaler = torch.amp.GradScaler(init_scale=4.0, growth_interval=3)
for epoch in range(2):
    for i, x in enumerate(loader):
        with open("waits", "a") as file:
            print(counters().thread_host_waits, file=file)
        with torch.autocast("cuda"):
            loss = model(x.cuda(non_blocking=True) + torch.randn(4, device="cuda")).square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer), scaler.update(), optimizer.zero_grad()
        fault((epoch, i) == (1, 6))
finish(model, torch.rand(1, device="cuda"))
print("last loss", loss.item())
"""
SHARDED = """
torch.distributed.init_process_group("nccl")
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
model = torch.distributed.fsdp.fully_shard(model.cuda())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for epoch in range(3):
    for i, x in enumerate(loader):
        update(x.cuda() + torch.distributed.get_rank())
        fault((epoch, i) == (1, 4))
finish(model)
"""
REPLICATED = SHARDED.replace("torch.distributed.fsdp.fully_shard", "nn.parallel.DistributedDataParallel")
IN_BACKWARD = """
optimizers = {p: torch.optim.AdamW([p], 0.01) for p in model.cuda().parameters()}
for p in model.parameters():
    p.register_post_accumulate_grad_hook(lambda p: optimizers[p].step() or optimizers[p].zero_grad())
for step in range(12):
    model(torch.randn(4, 4).cuda()).square().mean().backward()
    fault(step == 10)
finish(model)
"""
BUILT_LATE = """
model = optimizer = None
for step in range(12):
    if model is None:
        model = network().cuda()
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    assert torch.are_deterministic_algorithms_enabled() or "FAULTS" not in os.environ or not step
    update(torch.randn(4, 4, device="cuda"))
    fault(step == 10)
finish(model)
"""


def launch(gpu: Runner, directory: Path, *args: str, **env: str) -> str:
    """Launch the script that lies beside a new directory, and return the output."""
    words = ("launch", "../train.py", "--run-dir=run", *OPTIONS, *args)
    result = gpu.outlast(*words, cwd=directory, gpus=2, env=env)
    assert result.code == EXIT_OK and result.backward_kernels and "warning:" not in result.output, result.output
    return result.output


def test_mixed_precision_has_its_plain_bits_and_its_unscaled_loss_without_a_wait(gpu: Runner, tmp_path: Path) -> None:
    write(tmp_path, MIXED_PRECISION)
    plain = gpu.python(tmp_path / "train.py", cwd=tmp_path / "plain")
    out = launch(gpu, tmp_path / "host", "--data-parallel=1", "--checkpoint.interval=16", FAULTS=str(tmp_path))
    assert (
        "verified the resume" in out
        and (tmp_path / "host/result").read_text() == (tmp_path / "plain/result").read_text()
    )
    commits = [event for event in read_events(tmp_path / "host" / "run") if event["kind"] == "commit"]
    assert commits[-1]["loss"] == pytest.approx(float(plain.output.rpartition("last loss")[2]))
    waits, plain_waits = ([*map(int, (tmp_path / name / "waits").read_text().split())] for name in ("host", "plain"))
    assert waits[11] - waits[9] == plain_waits[11] - plain_waits[9]


@pytest.mark.parametrize("text", [IN_BACKWARD, BUILT_LATE], ids=["steps in autograd's thread", "model built late"])
def test_a_loop_of_another_shape_has_its_plain_bits(gpu: Runner, tmp_path: Path, text: str) -> None:
    write(tmp_path, text)
    gpu.python(tmp_path / "train.py", cwd=tmp_path / "plain")
    assert "verified the resume" in launch(gpu, tmp_path / "host", FAULTS=str(tmp_path))
    assert (tmp_path / "host/result").read_text() == (tmp_path / "plain/result").read_text()


@pytest.mark.parametrize("text", [SHARDED, REPLICATED], ids=["FSDP2", "DDP"])
def test_a_kill_of_one_of_two_ranks_changes_no_bit(gpu: Runner, tmp_path: Path, text: str) -> None:
    write(tmp_path, text)
    options = ("--data-parallel=2", "--ranks-per-group=2")
    launch(gpu, tmp_path / "alone", *options)
    assert "verified the resume" in launch(gpu, tmp_path / "killed", *options, FAULTS=str(tmp_path))
    assert (tmp_path / "killed/result").read_text() == (tmp_path / "alone/result").read_text()
