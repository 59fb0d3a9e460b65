"""Tests of the numerics version: a newer outlast resumes older runs, with a notice if its results differ."""

import json
import os
import platform
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
from pins import has_pinned_versions
from tiny_runs import tiny_config, tiny_trainer

from outlast.core.checkpoint.numerics_version import NUMERICS
from outlast.trainer.data_order import REFERENCE_DATA_ORDER
from tests.unit.core.checkpoint.test_numerics_version import ANY_CPU

DIGESTS = {
    "0.1.0": {
        "AdamW": "11d9536b3456f99e",
        "Muon, bfloat16": "79020c66473dc859",
        "documents apart, float sums": "d6ada18a373e1ae4",
    }
}
"""Numerics version -> the digests of the tiny runs after three steps, recorded with torch 2.16.0."""
RUNS: dict[str, dict[str, dict[str, Any]]] = {
    "AdamW": {},
    "Muon, bfloat16": {"optimizer": {"name": "Muon"}, "training": {"mixed_precision_param": "bfloat16"}},
    "documents apart, float sums": {"data": {"document_mask": True}, "training": {"accumulation": "float"}},
}


def measure() -> dict[str, Any]:
    """Return the digests of the tiny runs after three steps, and the run fingerprint."""
    digests, trajectory = {}, {}
    for name, settings in RUNS.items():
        with tempfile.TemporaryDirectory() as directory:
            trainer = tiny_trainer(tiny_config(directory, checkpoint={"enable": False}, **settings))
            for _ in range(3):
                trainer.train_step()
            digests[name], trajectory = trainer._outlast_engine.digest()[:16], trainer._outlast_engine.fingerprint()
    return {"bits": digests, "trajectory": trajectory}


@pytest.fixture(scope="module")
def next_release() -> dict[str, Any]:
    """Return `measure()` from a process with another outlast version and baseline CPU instructions."""
    code = "import outlast; outlast.__version__ = '7.0.0'; "
    code += f"import json, {__name__} as t; print(json.dumps(t.measure()))"
    env = os.environ | ANY_CPU | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "OMP_NUM_THREADS": "1"}
    done = subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True, check=True)
    return json.loads(done.stdout.splitlines()[-1])


def test_changed_results_require_a_new_numerics_version(next_release: dict[str, Any]) -> None:
    if platform.machine() != "x86_64" or not has_pinned_versions("torch"):
        pytest.skip("needs x86-64 and the pinned torch")
    assert next_release["bits"] == DIGESTS.get(NUMERICS), (
        "the digests changed: if intended, raise NUMERICS in checkpoint/numerics_version.py and add the new digests"
    )


def test_upgrading_outlast_keeps_the_fingerprint(next_release: dict[str, Any], tmp_path: Path) -> None:
    before = tiny_trainer(tiny_config(tmp_path))._outlast_engine.fingerprint()
    assert [before[key] for key in ("outlast", "grain")] == ["0.1.0", REFERENCE_DATA_ORDER[0]], (
        "as the first release wrote them"
    )
    assert all(next_release["trajectory"][key] == before[key] for key in ("outlast", "grain", "torch"))
