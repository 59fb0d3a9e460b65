"""On simulated macOS and Windows, a command either works or reports in one line that it needs Linux."""

import subprocess
import sys
from pathlib import Path

import pytest
from paths import SUPPORT

SIMULATOR = SUPPORT / "other_system.py"


def run_on(system: str, code: str, cwd: Path, preload: str = "") -> subprocess.CompletedProcess[str]:
    words = [sys.executable, SIMULATOR, system, preload, code]
    return subprocess.run(words, cwd=cwd, capture_output=True, text=True, errors="replace", timeout=300)


@pytest.mark.parametrize(
    ("system", "arguments"),
    [
        ("Windows", "-m outlast.train --config laptop"),
        ("Windows", "-P -moutlast.ft.train"),
        ("Darwin", "-m outlast.script train.py"),
        ("Darwin", "-m outlast.torchrun --nproc-per-node 2 -m outlast.train"),
    ],
)
def test_modules_that_train_are_rejected_in_one_line(system: str, arguments: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"import other_system; other_system.simulate({system!r})")
    env = {"PYTHONPATH": f"{tmp_path}:{SIMULATOR.parent}"}
    done = subprocess.run([sys.executable, *arguments.split()], env=env, capture_output=True, text=True, timeout=300)
    assert done.returncode == 2 and len(done.stderr.splitlines()) == 1 and "needs Linux" in done.stderr, done.stderr


def test_a_custom_loop_is_rejected_on_windows(tmp_path: Path) -> None:
    done = run_on("Windows", "import outlast; outlast.run", tmp_path)
    assert done.returncode == 2
    assert done.stderr == "outlast: outlast.run needs Linux or macOS, but this is Windows. Run it in WSL 2.\n"
