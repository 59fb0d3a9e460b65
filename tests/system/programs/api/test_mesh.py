"""`outlast.run(mesh=)`: any layout computes what the unsharded model does, and faults change no bit."""

import os
import shutil
from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT, Forked, outlast
from paths import PROGRAMS_DIR

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK
from outlast.utils.batch_multiplier import DATA_PARALLEL

SCRIPT = str(PROGRAMS_DIR / "mesh_loop.py")


def run_ranks(count: int, directory: Path, *cases: str, code: int = EXIT_OK, **env: str) -> str:
    """Run the script as one group, and return its output."""
    (out := directory / "out.txt").unlink(missing_ok=True)
    command = ["-m", "outlast.torchrun", f"--nproc-per-node={count}", SCRIPT, *cases]
    assert Forked(command, out, None, os.environ | env, directory).wait(300.0) == code, out.read_text()
    return out.read_text()


def digest(run_dir: Path) -> str:
    done = checkpoint_files.done_marker(run_dir)
    assert done
    return done["digest"]


def rewind(run_dir: Path) -> None:
    """Leave a finished run as if it had been stopped after its first checkpoint."""
    (run_dir / "done.json").unlink()
    for checkpoint in sorted((run_dir / "checkpoints").glob("step-*"))[1:]:
        shutil.rmtree(checkpoint)


def launch_with_kill(directory: Path, case: str, ranks: int, *flags: str) -> None:
    options = ["--groups=2", f"--ranks-per-group={ranks}", "--run-dir", case, "--chaos=kill g1 at step 2", *flags]
    done = outlast("launch", SCRIPT, *options, "--", case, cwd=directory, STEPS="16", WAITS="1")
    assert done.returncode == EXIT_OK and "kill g1" in done.stdout, done.stdout + done.stderr
    audit = outlast("audit", case, cwd=directory)
    assert audit.returncode == EXIT_OK, audit.stdout
    assert any('"kind":"heal"' in log.read_text() for log in (directory / case / "events").glob("g1.*"))


@pytest.mark.parametrize(
    ("case", "ranks"),
    [
        ("pp2-noisy", 2),
        *in_full(("tp2-factored-noisy", 2), ("dp2-noisy", 2), ("dp2-fsdp-fold-noisy", 2)),
        *in_full(("dp2-tp2-fsdp-fold-noisy", 4), ("pp2-dp2-fsdp-noisy", 4)),
    ],
)
@pytest.mark.parametrize("mode", ["exact", *in_full("float")])
def test_a_kill_and_a_resume_change_no_bit(tmp_path: Path, case: str, ranks: int, mode: str) -> None:
    """The model has dropout and BatchNorm, the stages reuse names, and each data-parallel rank has its own state."""
    launch_with_kill(tmp_path, case, ranks, *(["--data-parallel=2"] if mode == "float" else EXACT))
    env = {"STEPS": "16", "MODE": mode, DATA_PARALLEL: "2" * (mode == "float")}
    after_kill = digest(tmp_path / case)
    rewind(tmp_path / case)
    assert "resumed from step 8" in run_ranks(ranks, tmp_path, case, **env)
    run_ranks(ranks, tmp_path, case, RUN="alone", **env)
    assert after_kill == digest(tmp_path / case) == digest(tmp_path / "alone")
