"""The manual builds without warnings."""

import subprocess
import sys
from pathlib import Path

from paths import ROOT


def test_manual_builds_without_warnings(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr
    assert "checkpoint_every" in (tmp_path / "reference/api/index.html").read_text()
