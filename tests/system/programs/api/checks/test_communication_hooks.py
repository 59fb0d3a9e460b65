"""A custom loop gets a warning for each of DDP's communication hooks."""

from pathlib import Path

import pytest
from cases import in_release
from forked import FRAMEWORKS
from runs import Shell

DDP_SCRIPT = """
import torch, outlast
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

def clipped(group, bucket):
    bucket.buffer().clamp_(-0.01, 0.01)
    return default_hooks.allreduce_hook(group, bucket)

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
models = [torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)) for _ in range(3)]
optimizer = torch.optim.SGD(torch.nn.ModuleList(models).parameters(), 0.1)
models[0].register_comm_hook(None, clipped)
with outlast.run("run", *models, optimizer, steps=2) as run:
    models[1]._register_builtin_comm_hook(torch.distributed.BuiltinCommHookType.FP16_COMPRESS)
    for step in run:
        for _ in step:
            sum(model(torch.ones(1)) for model in models).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
ACCELERATE_SCRIPT = """
import sys, torch, outlast
from accelerate import Accelerator, DDPCommunicationHookType, DistributedDataParallelKwargs

handler = DistributedDataParallelKwargs(comm_hook=DDPCommunicationHookType(sys.argv[1]))
accelerator = Accelerator(cpu=True, kwargs_handlers=[handler])
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
with outlast.run("run", model, optimizer, steps=2) as run:
    for step in run:
        for _ in step:
            accelerator.backward(model(torch.ones(1)).sum())
        optimizer.step()
        optimizer.zero_grad()
"""


def warnings_of(script: str, directory: Path, options: str = "") -> list[str]:
    """Launch a script on one group, and return its warnings."""
    (directory / "train.py").write_text(script)
    command = f"outlast launch train.py --data-parallel 2 --groups 1 --page=off {options}"
    shell = Shell(directory / "output", command, directory, server=FRAMEWORKS)
    assert shell.end() == 0, shell.output()
    return [line for line in shell.output().splitlines() if "warning:" in line]


def test_python_hooks_and_built_in_hooks_are_named(tmp_path: Path) -> None:
    custom, built_in = warnings_of(DDP_SCRIPT, tmp_path)
    assert "communication hook clipped" in custom and "codec" not in custom
    assert "FP16_COMPRESS" in built_in


@pytest.mark.parametrize(("hook", "ranks"), [("bf16", 1), *in_release(("fp16", 2))])
def test_the_hook_of_an_accelerator_is_named_once(hook: str, ranks: int, tmp_path: Path) -> None:
    (warning,) = warnings_of(ACCELERATE_SCRIPT, tmp_path, f"--ranks-per-group {ranks} -- {hook}")
    assert f"communication hook {hook}_compress_hook" in warning
    assert ("codec=bf16" in warning) == (hook == "bf16")
