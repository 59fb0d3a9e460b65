"""scripts/check retries timing-sensitive tests, but never a failure that could be a wrong result."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from paths import SUPPORT
from retries import compares_results, has_inconsistent_run
from runs import same_bits
from tiny_runs import tiny_config, trained

from outlast.audit import audit
from outlast.events import read_events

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


@pytest.mark.full
@pytest.mark.parametrize(
    ("source", "flags", "retried", "code"),
    [
        pytest.param(LATE, "-p xdist -n 1", True, 0, id="timing"),
        pytest.param(LATE.replace("assert second", "assert False"), "", True, 1, id="fails-twice"),
        pytest.param(LATE + UNMARKED, "", False, 1, id="unmarked"),
        pytest.param(MISMATCH, "", False, 1, id="mismatch"),
        pytest.param(LATE + UNMARKED, "-x", False, 1, id="stopped-early"),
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


def test_a_real_mismatch_is_recognized(tmp_path: Path) -> None:
    one, other = tmp_path / "one", tmp_path / "other"
    trained(tiny_config(one, training={"steps": 2}))
    trained(tiny_config(other, training={"steps": 2, "seed": 1}))
    with pytest.raises(AssertionError) as failure:
        same_bits(one, audit(read_events(other)))
    assert compares_results(failure.value)

    assert not has_inconsistent_run(tmp_path)
    digest = next(event for event in read_events(one) if event["kind"] == "digest")
    (one / "events" / "g1.peer.jsonl").write_text(json.dumps(digest | {"group": 1, "sha256": "0" * 64}) + "\n")
    assert has_inconsistent_run(tmp_path)
