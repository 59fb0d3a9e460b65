"""Hashes that are compared depend on the bytes alone, and a stored run is verified with the hashes that it has.

Release 0.2.0 wrote `tests/data/gpu_run` on the simulated GPU, with `STOP_AT=2 python paged_optimizer.py`.
"""

import math
import shutil
from pathlib import Path

import pytest
import torch
from paths import DATA_DIR, PROGRAMS_DIR
from simgpu.runner import Runner

from outlast.audit import audit, compare
from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SCRIPT, RELEASED = PROGRAMS_DIR / "paged_optimizer.py", DATA_DIR / "gpu_run"


def test_an_optimizer_may_move_its_state_when_it_loads(gpu: Runner, tmp_path: Path) -> None:
    assert gpu.python(SCRIPT, cwd=tmp_path / "whole").code == EXIT_OK
    assert gpu.python(SCRIPT, cwd=tmp_path / "stopped", env={"STOP_AT": "2"}).code == EXIT_STOPPED
    result = gpu.python(SCRIPT, cwd=tmp_path / "stopped")
    assert result.code == EXIT_OK, result.output
    compared = compare(*(audit(read_events(tmp_path / name / "run")) for name in ("whole", "stopped")))
    assert compared.same and compared.common_digests == 4


def test_a_released_run_is_verified_with_its_own_hashes(gpu: Runner, tmp_path: Path) -> None:
    shutil.copytree(RELEASED, tmp_path / "run")
    env = {"ALLOW_CHANGE": "torch"}  # the release ran with torch 2.13
    for name, text in (("weight", "initial weights"), ("bias", "initial frozen parameters")):
        rejected = gpu.python(SCRIPT, cwd=tmp_path, env=env | {"CHANGE": name})
        assert rejected.code == EXIT_REFUSED and text in rejected.output, rejected.output
    resumed, whole = gpu.python(SCRIPT, cwd=tmp_path, env=env), gpu.python(SCRIPT, cwd=tmp_path / "whole")
    assert resumed.code == EXIT_OK and "verified the resume" in resumed.output, resumed.output
    assert resumed.output.splitlines()[-1] == whole.output.splitlines()[-1]
    report, expected = audit(read_events(tmp_path / "run")), audit(read_events(tmp_path / "whole/run"))
    assert report.finished and not report.broken and report.final_digest == expected.final_digest
    assert report.digests[2] != expected.digests[2] and compare(report, expected).same
    if torch.tensor([18.75]).sqrt() != torch.tensor([math.sqrt(18.75)]):  # a row's norm in step 2
        pytest.skip("the recorded gradient norm can't be replayed, because this CPU rounds that root differently")
    replay = gpu.outlast("replay", "run", "--verify", "--steps=1:4", SCRIPT, cwd=tmp_path)
    # The release's two digests are of a version that is no longer computed, so only its losses and norms are compared.
    assert "steps 1 to 4 is bitwise identical" in replay.output, replay.output
    assert replay.code == EXIT_OK and "2 state digests" in replay.output, replay.output
