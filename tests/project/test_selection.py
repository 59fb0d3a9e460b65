"""The markers `variations` and `release`, and `--shard`, with which `scripts/check --full` runs in parts."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from paths import ROOT
from selection import RELEASE_LIST, STALE_LINES


def collected(directory: Path, source: str, *options: str) -> list[str]:
    (directory / "tests").mkdir(exist_ok=True)
    (directory / "tests/test_some.py").write_text(source)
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


def test_the_release_list_selects_tests_and_cases_and_its_stale_lines_are_found(tmp_path: Path) -> None:
    source = "from pytest import mark\n"
    source += "".join(f"@mark.parametrize('x', [1, 2, 12])\ndef test_{name}(x): ...\n" for name in ("a", "ab", "c"))
    stale = ["test_some.py::test_renamed", "test_some.py::test_a[3]", "test_moved.py"]
    (tmp_path / "tests").mkdir()
    (tmp_path / RELEASE_LIST).write_text(
        "\n".join(["# a", "test_some.py::test_a", "", "test_some.py::test_c[?]", *stale])
    )
    (tmp_path / "conftest.py").write_text("""
from selection import STALE_LINES
def pytest_unconfigure(config): (config.rootpath / "stale").write_text(" ".join(config.stash[STALE_LINES]))
""")
    assert collected(tmp_path, source, "-m", "release") == ["a[1]", "a[2]", "a[12]", "c[1]", "c[2]"]
    assert (tmp_path / "stale").read_text().split() == stale


def test_every_line_of_the_release_list_selects_a_test(pytestconfig: pytest.Config) -> None:
    assert (ROOT / RELEASE_LIST).exists()
    assert pytestconfig.stash[STALE_LINES] == [], f"a test was moved, renamed or removed: update {RELEASE_LIST}"
