"""`outlast.run` with several ranks per group: results depend on neither the number of ranks nor the sharding."""

import os
import shutil
from pathlib import Path

from forked import EXACT, Forked, outlast
from holds import Hold, hold_env

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK
from tests.system.programs.api.test_custom_loop_ranks import SCRIPT, run_ranks


def digest(run_dir: Path) -> str:
    """Return the final digest of a finished run."""
    done = checkpoint_files.done_marker(run_dir)
    assert done and done["step"] == 16
    return done["digest"]


def test_results_are_bitwise_identical_for_any_number_of_ranks_and_under_kills(tmp_path: Path) -> None:
    """A run also resumes on a different number of ranks."""
    alone, groups = tmp_path / "alone", tmp_path / "groups"
    assert Forked([SCRIPT, "unsharded", "alone"], tmp_path / "1.txt", None, os.environ, tmp_path).wait(120.0) == EXIT_OK
    options = ["--groups=2", "--ranks-per-group=2", *EXACT, "--run-dir", groups, "--fault_tolerance.detection=0.2"]
    options += ["--chaos=kill g1 at step 3; kill g0 at step 9", "--", "ddp", "unused", "fails once"]
    holds = hold_env(Hold(0, groups=2), Hold(8, groups=2, deaths=1), Hold(14, groups=2, deaths=3))
    done = outlast("launch", SCRIPT, *options, cwd=tmp_path, **holds)
    assert done.returncode == EXIT_OK, done.stdout + done.stderr
    assert (tmp_path / "failed").exists() and "refused" not in done.stdout and "rejected" not in done.stdout
    assert digest(groups) == digest(alone)
    audit = outlast("audit", groups, alone)
    assert "same trajectory: 16 steps" in audit.stdout, audit.stdout

    (groups / "done.json").unlink()
    for checkpoint in sorted((groups / "checkpoints").glob("step-*"))[1:]:  # as if it had been stopped earlier
        shutil.rmtree(checkpoint)
    code, out = run_ranks(3, tmp_path, "sharded", "groups", "partly sharded")
    assert code == EXIT_OK, out
    assert "resumed from step" in out
    assert digest(groups) == digest(alone)
    assert "kill g0" in done.stdout
