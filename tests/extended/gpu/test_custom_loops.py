"""Custom loops on simulated GPUs: a stop and a resume change no bit, and leave every tensor on its device."""

import torch
from forked import EXACT

from outlast.errors import EXIT_REFUSED
from tests.system.gpu.test_custom_loops import mlp, train


def replay_a_graph(is_grad_enabled):
    replays = []
    torch.cuda.CUDAGraph.replay = lambda graph: replays.append(graph)  # the simulator has no graphs

    def after_step(step, run):
        with torch.set_grad_enabled(is_grad_enabled):
            torch.cuda.CUDAGraph.replay(None)

    train(mlp().cuda(), after_step=after_step, untracked=["*"])
    return len(replays)


def test_a_captured_step_is_rejected_and_captured_inference_is_not(gpu, tmp_path):
    rejected = gpu.call(replay_a_graph, True, cwd=tmp_path / "step")
    assert rejected.code == EXIT_REFUSED and "replays a CUDA graph" in rejected.output
    assert "Traceback" not in rejected.output
    assert gpu.call(replay_a_graph, False, cwd=tmp_path / "inference").value == 6


SPANNING = """
import torch, outlast
from torch import nn

torch.manual_seed(0)
first, second = nn.Linear(8, 8).to("cuda:0"), nn.Sequential(nn.Dropout(), nn.Linear(8, 2)).to("cuda:1")
model = nn.ModuleList([first, second])
optimizer, total = torch.optim.AdamW(model.parameters()), 0
torch.set_default_device("cuda")
with outlast.run("run", model, optimizer, steps=40, microbatches=2, recheck=0.2) as run:
    for step in run:
        for microbatch in step:
            output = second(first(torch.randn(4, 8)).to("cuda:1"))
            (output - 0.01 * total).square().mean().backward()
            microbatch.values["mean"] = output.detach().mean(0)
        optimizer.step()
        optimizer.zero_grad()
        total = total + sum(values["mean"] for values in step.values)
if run.is_leader:
    print("result", total.device, total.tolist(), first.bias.tolist())
"""


def test_a_model_that_spans_gpus_is_launched_and_healed(gpu, tmp_path):
    (script := tmp_path / "train.py").write_text(SPANNING)
    alone = gpu.python(script, cwd=tmp_path / "alone", gpus=2)
    expected = next(line for line in alone.output.splitlines() if line.startswith("result cuda:1"))
    launch = "launch", script, "--groups=2", *EXACT, "--page=off"
    rejected = gpu.outlast(*launch, cwd=tmp_path / "one", gpus=4)
    assert rejected.code == EXIT_REFUSED and "pass --gpus-per-rank N" in rejected.output, rejected.output
    killed = gpu.outlast(*launch, "--gpus-per-rank=2", "--chaos=kill g1 at step 5", cwd=tmp_path / "two", gpus=4)
    assert killed.code == 0 and expected in killed.output, killed.output
