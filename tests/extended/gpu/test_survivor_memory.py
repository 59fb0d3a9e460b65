"""A run that fits on its GPUs still fits after a kill: the survivor's further copies are in host memory."""

from pathlib import Path

import pytest
from cases import in_full
from holds import Hold, hold_env
from simgpu.runner import Runner

from outlast.core.events import read_events
from tests.system.gpu.test_launch import launch

GRADIENT_BYTES = 64 * 128 * 128 * 4
KILL_STEP = 5
SCRIPT = """
import holds, torch, outlast
from outlast.core.gradients.exact import sum_buffer
from outlast.core.gradients.float import term_exchange
from outlast.core.gradients.numerics import flat_gradients
from parity.plants import after
from struck import inject_fault

holds.install()
sum_buffer.PIECE_BYTES["cuda"], flat_gradients._STACK = 1 << 17, 1  # buffers of a fixed size must be small too
after(term_exchange.TermExchange, "_store", lambda _: inject_fault(run.group, run.step + 1, "exchange"))
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(128, 128, bias=False) for _ in range(64))).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, foreach=False)
with outlast.run("run", model, optimizer, steps=9, microbatches=2) as run:
    for step in run:
        for _ in step:
            model(torch.randn(1, 128, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        with open(f"peaks{run.group}", "a") as file:
            print(torch.cuda.max_memory_allocated(), file=file)
        torch.cuda.reset_peak_memory_stats()
"""


@pytest.mark.parametrize("backend", ["nccl", *in_full("gloo")])
def test_the_survivor_needs_no_further_gradient_on_its_gpu(backend: str, gpu: Runner, tmp_path: Path) -> None:
    """The peer dies during an overlapped all-reduce. The survivor computes its share too, and later heals it."""
    (script := tmp_path / "train.py").write_text(SCRIPT)
    flags = "--data-parallel=2", f"--fault_tolerance.process_group={backend}"
    holds = hold_env(Hold(1, groups=2), Hold(KILL_STEP + 1, groups=2, deaths=1))
    events = read_events(launch(gpu, tmp_path, script, *flags, MOMENTS=f"1:{KILL_STEP}:exchange", **holds))
    assert any(event["kind"] == "commit" and event["step"] >= KILL_STEP and len(event["by"]) == 1 for event in events)
    assert any(event["kind"] == "heal" and event["step"] >= KILL_STEP for event in events)
    peaks = [int(line) / GRADIENT_BYTES for line in (tmp_path / "peaks0").read_text().split()]
    assert max(peaks[KILL_STEP - 1 :]) < peaks[KILL_STEP - 2] + 0.25, peaks
