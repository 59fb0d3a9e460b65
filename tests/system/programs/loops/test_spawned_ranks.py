"""`outlast launch` with a script that starts its own ranks."""

import subprocess
import sys
from pathlib import Path

from forked import outlast
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK, EXIT_STOPPED

SCRIPT = str(PROGRAMS_DIR / "spawning.py")


def results(directory: Path) -> dict[str, str]:
    (out,) = (path for path in directory.glob("out-*") if not path.is_symlink())
    return {file.name: file.read_text() for file in out.iterdir() if file.is_file()}


def test_a_kill_a_stop_and_an_empty_disk_change_no_bit(tmp_path: Path) -> None:
    def launch(host: str) -> tuple[int, str]:
        (tmp_path / host).mkdir()
        options = ("--page=off", "--checkpoint.interval=2", f"--checkpoint.store={tmp_path}/store")
        done = outlast("launch", SCRIPT, *options, "--", "2", cwd=tmp_path / host, FAULTS=str(tmp_path))
        return done.returncode, done.stdout + done.stderr

    code, out = launch("first")
    assert code == EXIT_STOPPED and "the script spawns 2 ranks" in out and "warning" not in out, out
    assert (tmp_path / "kill").exists()
    code, out = launch("second")
    assert code == EXIT_OK and "the script spawns" not in out and "warning" not in out, out
    assert "resumed from step 7" in out, out

    (tmp_path / "plain").mkdir()
    subprocess.run([sys.executable, SCRIPT, "2"], cwd=tmp_path / "plain", check=True, timeout=300)
    assert results(tmp_path / "second") == results(tmp_path / "plain")
