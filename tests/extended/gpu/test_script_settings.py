"""The launcher's settings that affect only a script on GPUs."""

import json

import pytest

from outlast.errors import EXIT_OK

SCRIPT = """
import json, os, pathlib, torch, outlast
current = torch.cuda.current_device()
torch.manual_seed(0)
model = torch.nn.Linear(256, 256).to(f"cuda:{os.environ['LOCAL_RANK']}")
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with outlast.run("run", model, optimizer, steps=2, microbatches=2, seed=0, untracked=["*"]) as run:
    for step in run:
        for _ in step:
            model(torch.ones(256, device=model.bias.device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        facts = {
            "current device": current,
            "deterministic kernels": torch.are_deterministic_algorithms_enabled(),
            "only warns": torch.is_deterministic_algorithms_warn_only_enabled(),
            "memory": torch.cuda.memory_allocated(),
        }
pathlib.Path(f"rank{os.environ['RANK']}.json").write_text(json.dumps(facts))
"""


@pytest.mark.parametrize(
    ("flag", "common", "fact"),
    [
        ("--training.deterministic=false", "", "deterministic kernels"),
        ("--training.require_deterministic", "", "only warns"),
        ("--training.device=cpu", "--ranks-per-group=2", "current device"),
        ("--fault_tolerance.outer_device=cpu", "--fault_tolerance.semi_sync_method=diloco", "memory"),
    ],
    ids=["deterministic", "require_deterministic", "device", "outer_device"],
)
def test_a_setting_changes_how_a_script_uses_its_gpus(gpu, tmp_path, flag, common, fact):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    found = []
    for name, flags in (("without", common), ("with", f"{common} {flag}")):
        result = gpu.outlast("launch", script, "--groups=1", "--page=off", *flags.split(), cwd=tmp_path / name, gpus=2)
        assert result.code == EXIT_OK, result.output
        found.append(json.loads(max((tmp_path / name).glob("rank*.json")).read_text())[fact])
    assert found[0] != found[1]
