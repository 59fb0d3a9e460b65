"""Smoke test of `scripts/gpu`, which checks on a GPU what these tests can't."""

import os
import re
import subprocess

from paths import ROOT

from bench.gpu.report import redact

SCRIPT = ROOT / "scripts" / "gpu"


def test_help_explains_every_part_and_option_without_python() -> None:
    env = {"PATH": os.defpath, "PYTHON": "false"}
    text = subprocess.run([SCRIPT, "--help"], env=env, capture_output=True, text=True, check=True, timeout=60).stdout
    source = (ROOT / "bench" / "gpu" / "gpu_checks.py").read_text()
    parts = re.findall(r"\w+", source.split("for part in (")[1].split("}")[0])
    assert re.findall(r"^  (\w+)  +\S", text, re.MULTILINE) == parts
    options = re.findall(r'add_argument\(\s*"(--\w+)', source)
    assert sorted(re.findall(r"^  (--\w+)", text, re.MULTILINE)) == sorted(options)


def test_the_report_has_no_private_details() -> None:
    private = "ada@node7 hf_abcdef '/home/ada/a.py' ~/runs s3://bucket/a 10.1.2.3:80 [fe80::1] " + "0a" * 16
    public = "1.20 GB/s, 10 tokens/s, aten::mm 5%, g1:c13c72ec, adapter"
    found = redact(f"{private} {public}", ["ada", "node7"], {"HF_TOKEN": "hf_abcdef", "UNIT": "tokens"})
    assert found == f"…@… … '…' … … …:80 […] … {public}"
