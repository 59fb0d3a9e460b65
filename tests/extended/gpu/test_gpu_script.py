"""`scripts/gpu` on the simulated GPU, so that its GPU branches have run before a user's hardware depends on them."""

import json
from pathlib import Path

import pytest
from cases import by_check
from paths import ROOT
from runs import Shell, end_all
from simgpu.runner import Runner

PARTS = (
    *("kernels folding", "again stopped", "killed replayed", "script", "rounds checked refused"),
    *("ddp", "rings shared", "buffers", "nccl", "qlora"),
)
"""All but those that need Triton or flash-attn, and `memory`, `overhead` and `exchange`, whose models are too large."""


@pytest.mark.timing
@pytest.mark.parametrize("parts", by_check(["kernels folding"], full=PARTS))
def test_the_checks_hold(parts: str, gpu: Runner, tmp_path: Path) -> None:
    command = f"PYTHON=python {ROOT}/scripts/gpu --out out --parts {parts}"
    shell = Shell(tmp_path / "output", command, tmp_path, gpu.environment(4), anew=True)
    try:
        assert shell.end(590.0) == 0, shell.output()
    finally:
        end_all()
    report = json.loads((tmp_path / "out/claims.json").read_text())
    assert report["gpu"] == "Simulated GPU" and [*report["seconds"]] == parts.split()
    assert "GPU: Simulated GPU with 108 multiprocessors" in (tmp_path / "out/report.txt").read_text()
