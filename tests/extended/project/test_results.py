"""`--record` and `--resume`, on a small suite of their own."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.system.project.test_selection import run_pytest

SUITE = """
import os, pytest
IS_BROKEN = os.path.exists("broken")
@pytest.fixture
def fails_in_teardown():
    yield
    assert not IS_BROKEN
def test_passes(): ...
def test_call(): assert not IS_BROKEN
def test_teardown(fails_in_teardown): ...
def test_subtest(subtests):
    with subtests.test(): assert not IS_BROKEN
def test_skip():
    if IS_BROKEN: pytest.skip()
def test_is_interrupted():
    if IS_BROKEN: raise KeyboardInterrupt
def test_is_not_reached(): ...
"""
RECORD = "--record=results.jsonl"


def new_clone(directory: Path) -> str:
    """Create a repository, and return the short hash of its only commit."""
    git = ["git", "-C", directory, "-c", "user.name=test", "-c", "user.email=test@localhost"]
    directory.mkdir()
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", directory.name], check=True)
    return subprocess.check_output([*git, "rev-parse", "--short", "HEAD"], text=True).strip()


@pytest.mark.parametrize("workers", [(), ("-pxdist", "-n1")], ids=["serial", "xdist"])
def test_an_interrupted_run_continues_in_another_clone(tmp_path: Path, workers: tuple[str, ...]) -> None:
    old, new = new_clone(first := tmp_path / "first"), new_clone(second := tmp_path / "second")
    assert f"7 passed at commit {old}" in run_pytest(first, SUITE, RECORD, *workers)
    (first / "broken").touch()
    output = run_pytest(first, SUITE, RECORD, *workers)
    assert f"1 passed at commit {old}" in output and "with --resume" in output
    shutil.copy(first / "results.jsonl", second)
    output = run_pytest(second, SUITE, RECORD, "--resume", *workers)
    assert f"6 passed at commit {new}\n1 passed at commit {old}" in output and "1 passed earlier" in output
    assert "with --resume" not in output
    assert "7 passed earlier" in run_pytest(second, SUITE, RECORD, "--resume", *workers)


def test_a_pass_counts_only_in_its_own_check_and_outlasts_a_run_of_other_tests(tmp_path: Path) -> None:
    assert "--resume found no results.jsonl" in run_pytest(tmp_path, SUITE, RECORD, "--resume")
    run_pytest(tmp_path, SUITE, RECORD, "--release")
    run_pytest(tmp_path, SUITE, RECORD, "--release", "-k", "test_passes")
    with (tmp_path / "results.jsonl").open("a") as record:
        record.write('{"test": "half a li')
    assert "7 passed earlier" in run_pytest(tmp_path, SUITE, RECORD, "--release", "--resume")
    assert "passed earlier" not in run_pytest(tmp_path, SUITE, RECORD, "--full", "--resume")
