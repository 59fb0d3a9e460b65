"""The `variations` marker, and `--shard`, with which `scripts/check --full` runs in parts."""

import os
import re
import subprocess
import sys
from pathlib import Path

from paths import ROOT


def collected(directory: Path, source: str, *options: str) -> list[str]:
    (directory / "test_some.py").write_text(source)
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-pselection", "--co", "-q", *options]
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=60)
    return re.findall(r"::test_(\S+)|expected I/N", done.stdout + done.stderr)


def test_shards_divide_the_selected_tests_evenly(tmp_path: Path) -> None:
    source = "".join(f"def test_{name}(): ...\n" for name in "abcd")
    shards = [collected(tmp_path, source, "-k", "not test_b", f"--shard={shard}") for shard in ("1/2", "2/2", "3/2")]
    assert shards == [["a", "d"], ["c"], [""]]


def test_variations_leave_one_case_outside_the_full_suite(tmp_path: Path) -> None:
    source = """
from pytest import mark, param
@mark.variations
@mark.parametrize("x", [param(0, marks=mark.full), 1, 2])
def test_a(x): ...
"""
    assert [collected(tmp_path, source, "-m", m) for m in ("not full", "full")] == [["a[1]"], ["a[0]", "a[2]"]]
