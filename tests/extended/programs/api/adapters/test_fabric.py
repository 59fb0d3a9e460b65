"""The Fabric loop in docs/internals/new-framework.md trains like plain Fabric, and survives a kill."""

from pathlib import Path

from forked import EXACT, FRAMEWORKS, outlast

from outlast.errors import EXIT_OK
from tests.system.programs.api.adapters.test_fabric import RECIPE, SETUP, assert_trained_as_plainly


def test_it_survives_a_kill(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SETUP + RECIPE)
    flags = ("--groups=2", *EXACT, "--fault_tolerance.min_replica_size=2", "--chaos=kill g0 at step 5", "--page=off")
    done = outlast("launch", "train.py", "--run-dir=run", *flags, cwd=tmp_path, server=FRAMEWORKS)
    output = done.stdout + done.stderr
    assert done.returncode == EXIT_OK and "1 restart;" in output and "outside outlast.run" not in output, output
    assert_trained_as_plainly(tmp_path)
