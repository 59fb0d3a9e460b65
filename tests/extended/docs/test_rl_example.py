"""examples/rl learns its task, and two groups with a kill produce the weights of one process."""

import os
import re

import pytest
from forked import EXACT, Forked, outlast
from holds import Hold, hold_env
from paths import ROOT

SCRIPT, ARGS = ROOT / "examples" / "rl" / "grpo.py", ["--steps=60"]


@pytest.mark.also_on_gpu
def test_the_reward_rises_and_a_kill_changes_no_bit(tmp_path):
    out = tmp_path / "out.txt"
    assert Forked([str(SCRIPT), *ARGS], out, None, os.environ, tmp_path).wait(300.0) == 0, out.read_text()
    first, *_, last = map(float, re.findall(r"reward ([\d.]+)", out.read_text()))
    assert first < 0.3 and last > 0.6
    expected = (tmp_path / "policy.pt").read_bytes()
    (tmp_path / "policy.pt").unlink()

    options = ["--groups=2", *EXACT, "--fault_tolerance.min_replica_size=2", "--chaos=kill g0 at step 20"]
    done = outlast("launch", SCRIPT, *options, "--", *ARGS, cwd=tmp_path, **hold_env(Hold(23, deaths=1)))
    assert done.returncode == 0 and "healed from" in done.stdout, done.stdout + done.stderr
    assert (tmp_path / "policy.pt").read_bytes() == expected
