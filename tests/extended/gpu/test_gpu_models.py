"""Different GPU models and kernel libraries are named once, and don't keep a run from training."""

from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT
from simgpu.runner import Runner

SCRIPT = """
import os, sys, types, torch, outlast

sys.modules["flash_attn"] = library = types.ModuleType("flash_attn")
library.__version__ = os.environ.get("VERSION", "2.8")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1).cuda()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=int(sys.argv[1]), microbatches=2, allow_change=["steps"]) as run:
    for step in run:
        for _ in step:
            model(torch.randn(2, 4, device="cuda")).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
GPUS = "GPU (Simulated H100 SXM with 132 multiprocessors vs. Simulated H100 PCIe with 114 multiprocessors)"


def notices(output: str) -> list[str]:
    return [line for line in output.splitlines() if "notice: kernels may round differently" in line]


def test_a_resume_names_what_differs_from_the_checkpoint(gpu: Runner, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    first, other = {"SIMGPU_MODELS": "H100"}, {"SIMGPU_MODELS": "H100-PCIe", "VERSION": "2.9"}
    starts = enumerate((first, first, other, other), 1)
    results = [gpu.python("train.py", str(2 * number), cwd=tmp_path, env=env) for number, env in starts]
    assert [result.code for result in results] == [0] * 4, results
    assert [len(notices(result.output)) for result in results] == [0, 0, 1, 0]
    assert f"the checkpoint and this host differ in {GPUS} and flash_attn (2.8 vs. 2.9)" in results[2].output


@pytest.mark.parametrize("models", ["H100,H100-PCIe", *in_full("H100")])
def test_groups_on_different_models_get_one_notice(gpu: Runner, tmp_path: Path, models: str) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ["--groups=2", *EXACT, "--run-dir=run", "--page=off", "--fault_tolerance.min_replica_size=2"]
    result = gpu.outlast("launch", "train.py", *flags, "--", "4", cwd=tmp_path, gpus=2, env={"SIMGPU_MODELS": models})
    assert result.code == 0, result.output
    assert [f"the groups differ in {GPUS}" in line for line in notices(result.output)] == [True] * ("," in models)


def test_the_difference_explains_a_rejection(gpu: Runner, tmp_path: Path) -> None:
    differs = "+ (torch.cuda.get_device_name() == 'Simulated H100 PCIe') * model.weight.sum()"
    (tmp_path / "train.py").write_text(SCRIPT.replace(".sum().backward()", f".sum().add(0 {differs}).backward()"))
    flags = ["--groups=2", *EXACT, "--run-dir=run", "--page=off", "--fault_tolerance.min_replica_size=2"]
    flags += ["--fault_tolerance.recheck=1", "--", "4"]
    result = gpu.outlast("launch", "train.py", *flags, cwd=tmp_path, gpus=2, env={"SIMGPU_MODELS": "H100,H100-PCIe"})
    assert result.code and f". Note that the groups differ in {GPUS}" in result.output, result.output
