"""`--shard`, with which `scripts/check --full` runs in parts."""

import os
import re
import subprocess
import sys
from pathlib import Path

from paths import ROOT


def test_shards_divide_the_selected_tests_evenly(tmp_path: Path) -> None:
    (tmp_path / "test_some.py").write_text("".join(f"def test_{name}(): ...\n" for name in "abcd"))
    env = os.environ | {"PYTHONPATH": str(ROOT / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def collected(shard: str) -> list[str]:
        command = [sys.executable, "-m", "pytest", "-pshards", "--co", "-q", "-k", "not test_b", f"--shard={shard}"]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60)
        return re.findall(r"::test_(\w)|expected I/N", done.stdout + done.stderr)

    assert [collected(shard) for shard in ("1/2", "2/2", "3/2")] == [["a", "d"], ["c"], [""]]
