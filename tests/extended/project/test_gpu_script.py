"""Smoke test of `scripts/gpu`, which checks on a GPU what these tests can't."""

import json
from pathlib import Path

import pytest
import torch
from cases import in_full
from runs import Shell, end_all

from tests.system.project.test_gpu_script import SCRIPT


@pytest.mark.skipif(torch.cuda.is_available(), reason="on a GPU the script takes up to twenty minutes")
@pytest.mark.parametrize(("parts", "count"), [("--parts kernels folding killed", 4), *in_full(("", 24))])
def test_without_a_gpu_the_script_runs_its_cpu_checks(parts: str, count: int, tmp_path: Path) -> None:
    shell = Shell(tmp_path / "output", f"PYTHON=python {SCRIPT} --out out {parts}", tmp_path)
    try:
        assert shell.end(1190.0) == 0, shell.output()
    finally:
        end_all()
    assert "no GPU: running on CPU with a smaller model" in shell.output().splitlines()[0]
    claims = json.loads((tmp_path / "out" / "claims.json").read_text())["claims"]
    assert len(claims) == count and all(claim["holds"] for claim in claims)
    report = (tmp_path / "out" / "report.txt").read_text()
    assert shell.output().endswith(report) and f"torch {torch.__version__}" in report and str(tmp_path) not in report
    assert parts or "skipped qlora: needs" in report
