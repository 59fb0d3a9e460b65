"""The scripts reject other systems before they install anything."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from paths import ROOT


@pytest.mark.parametrize("script", ["scripts/demo", "scripts/check", "scripts/gpu"])
def test_scripts_reject_other_systems_before_installing(script: str, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.defpath}"}
    result = subprocess.run(["bash", script], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60)
    assert result.returncode == 2 and re.fullmatch(r"outlast: \S+ needs Linux, but this is Darwin\..*\n", result.stderr)
    assert not (tmp_path / ".venv").exists()
