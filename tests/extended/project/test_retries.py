"""scripts/check retries timing-sensitive tests, but never a failure that could be a wrong result."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cases import in_full
from paths import SUPPORT

FAILS_ONCE = """
import pathlib, pytest

{marker}
def test_{name}():
    flag = pathlib.Path("{name}.ran")
    second = flag.exists()
    flag.touch()
    {assertion}
"""
LATE = FAILS_ONCE.format(marker="@pytest.mark.timing", name="late", assertion="assert second")
UNMARKED = FAILS_ONCE.format(marker="", name="unmarked", assertion="assert second")
MISMATCH = FAILS_ONCE.format(marker="@pytest.mark.timing", name="bits", assertion="assert second, 'digests differ'")


@pytest.mark.parametrize(
    ("source", "flags", "retried", "code"),
    [
        pytest.param(LATE, "-p xdist -n 1", True, 0, id="timing"),
        *in_full(
            pytest.param(LATE.replace("assert second", "assert False"), "", True, 1, id="fails-twice"),
            pytest.param(LATE + UNMARKED, "", False, 1, id="unmarked"),
            pytest.param(MISMATCH, "", False, 1, id="mismatch"),
            pytest.param(LATE + UNMARKED, "-x", False, 1, id="stopped-early"),
        ),
    ],
)
def test_only_timing_failures_are_retried(source: str, flags: str, retried: bool, code: int, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(source)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = timing")
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    env |= {"PYTHONPATH": str(SUPPORT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    words = [sys.executable, "-m", "pytest", "-p", "retries", "--retry-timing", *flags.split()]
    done = subprocess.run(words, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300)
    assert ("Retrying" in done.stdout, done.returncode) == (retried, code), done.stdout + done.stderr
