"""Each front end computes the same digests, and stores the same keys, as when `golden_runs.json` was recorded.

A deliberate change of digests needs a new numerics version; one of keys needs a migration. Then record the file again.
"""

import json
import os
import platform
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
from paths import SUPPORT

from tests.unit.state.checkpoint.test_numerics_version import ANY_CPU

GOLDEN = json.loads(Path(__file__).with_name("golden_runs.json").read_text())


@pytest.mark.full
def test_runs_match_the_recording(tmp_path):
    installed = {name: version(name).partition("+")[0] for name in GOLDEN["versions"]}
    if platform.machine() != "x86_64" or installed != GOLDEN["versions"]:
        pytest.skip(f"recorded on x86-64 with {GOLDEN['versions']}")
    command = [sys.executable, SUPPORT / "golden_runs.py", tmp_path]
    env = os.environ | ANY_CPU | {"OMP_NUM_THREADS": "1"}
    env.pop("PL_GLOBAL_SEED", None)  # Lightning's seed_everything in an earlier test leaves it behind
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr
    runs = json.loads(done.stdout)
    for name, run in runs.items():
        if "event fields" in run:  # the event format allows additional fields
            known = GOLDEN["runs"][name]["event fields"].split()
            run["event fields"] = " ".join(field for field in run["event fields"].split() if field in known)
    assert runs == GOLDEN["runs"]
