"""Smoke test of `scripts/gpu`, which checks on a GPU what these tests can't."""

import importlib
import json
import os
import re
import subprocess
from pathlib import Path

import pytest
import torch
from paths import ROOT
from runs import Shell, end_all

SCRIPT = ROOT / "scripts" / "gpu"


@pytest.mark.full
@pytest.mark.skipif(torch.cuda.is_available(), reason="on a GPU the script takes up to twenty minutes")
@pytest.mark.parametrize(
    ("parts", "count"), [("--parts kernels folding killed", 4), pytest.param("", 24, marks=pytest.mark.full)]
)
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


def test_help_explains_every_part_and_option_without_python() -> None:
    env = {"PATH": os.defpath, "PYTHON": "false"}
    text = subprocess.run([SCRIPT, "--help"], env=env, capture_output=True, text=True, check=True, timeout=60).stdout
    source = (ROOT / "bench" / "gpu.py").read_text()
    parts = re.findall(r"\w+", source.split("for part in (")[1].split("}")[0])
    assert re.findall(r"^  (\w+)  +\S", text, re.MULTILINE) == parts
    options = re.findall(r'add_argument\(\s*"(--\w+)', source)
    assert sorted(re.findall(r"^  (--\w+)", text, re.MULTILINE)) == sorted(options)


def test_the_report_has_no_private_details(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "bench")
    redact = importlib.import_module("gpu_report").redact
    private = "ada@node7 hf_abcdef '/home/ada/a.py' ~/runs s3://bucket/a 10.1.2.3:80 [fe80::1] " + "0a" * 16
    public = "1.20 GB/s, 10 tokens/s, aten::mm 5%, g1:c13c72ec, adapter"
    found = redact(f"{private} {public}", ["ada", "node7"], {"HF_TOKEN": "hf_abcdef", "UNIT": "tokens"})
    assert found == f"…@… … '…' … … …:80 […] … {public}"
