"""The options that select tests and cases, and the rule for `tests/unit`, on small suites of their own."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from paths import ROOT


def run_pytest(directory: Path, source: str, *options: str) -> str:
    """Run pytest on one test file, and return its output."""
    (directory / "tests").mkdir(exist_ok=True)
    (directory / "tests/test_some.py").write_text(source)
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-pcases", "-presults", "-pshards", "-q", *options]
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=60)
    return done.stdout + done.stderr


def collected(directory: Path, source: str, *options: str) -> list[str]:
    return re.findall(r"::test_(\S+)", run_pytest(directory, source, "--collect-only", *options))


def test_shards_divide_the_selected_tests_evenly(tmp_path: Path) -> None:
    source = "".join(f"def test_{name}(): ...\n" for name in "abcd")
    shards = [collected(tmp_path, source, "-k", "not test_b", f"--shard={shard}") for shard in ("1/2", "2/2")]
    assert shards == [["a", "d"], ["c"]]
    assert "found '3/2', expected I/N" in run_pytest(tmp_path, source, "--shard=3/2")


def test_each_check_has_the_cases_of_the_one_before(tmp_path: Path) -> None:
    source = """
from cases import by_check, in_full, in_release
from pytest import mark
@mark.parametrize("x", [*in_full(3), 1, *in_release(2)])
def test_a(x): ...
@mark.parametrize("seed", range(by_check(1, release=2)))
def test_b(seed): ...
"""
    assert collected(tmp_path, source) == ["a[1]", "b[0]"]
    assert collected(tmp_path, source, "--release") == ["a[1]", "a[2]", "b[0]", "b[1]"]
    assert collected(tmp_path, source, "--full") == ["a[3]", "a[1]", "a[2]", "b[0]", "b[1]"]


def test_a_marked_test_runs_only_with_full(tmp_path: Path) -> None:
    source = "import pytest\n@pytest.mark.only_in_full\ndef test_a(): ..."
    assert "1 skipped" in run_pytest(tmp_path, source, "--release")
    assert "1 passed" in run_pytest(tmp_path, source, "--full")


def test_a_unit_test_fails_if_it_starts_a_process_or_sleeps(tmp_path: Path) -> None:
    shutil.copy(ROOT / "tests/unit/conftest.py", tmp_path)
    (tmp_path / "paths.py").write_text(f"ROOT = {str(tmp_path)!r}")
    source = """
import multiprocessing, subprocess, time
def test_computes(): assert 1 + 1 == 2
def test_runs_a_command(): subprocess.run(["true"])
def test_starts_a_worker(): multiprocessing.Process().start()
def test_sleeps(): time.sleep(0)
"""
    output = run_pytest(tmp_path, source)
    assert re.findall(r"FAILED \S+::test_(\w+)", output) == ["runs_a_command", "starts_a_worker", "sleeps"], output
    assert "move it to tests/system" in output and "1 passed" in output
