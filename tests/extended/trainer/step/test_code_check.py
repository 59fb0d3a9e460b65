"""A `Trainer` subclass resumes a stored run unless its code has changed and computes different results."""

from pathlib import Path

import pytest
from cases import in_full
from forked import outlast
from tiny_runs import tiny_config

from outlast.config import to_toml
from outlast.errors import EXIT_OK, EXIT_REFUSED
from tests.unit.trainer.step.test_code_check import _project as _project


@pytest.mark.parametrize("command", [["train"], *in_full(["launch", "--groups=2"])])
def test_a_finished_run_is_rejected_for_changed_code(command: list[str], tmp_path: Path) -> None:
    def run(old: str = "", new: str = "") -> tuple[int, str]:
        """Train the built-in Llama, which skips its initialization where it expects to load weights."""
        source = "from outlast.trainer import Trainer\nclass Scaled(Trainer):\n    def loss(self, batch):\n"
        source += "        loss, count = super().loss(batch)\n        return loss * 2, count\n"
        Path("scaled.py").write_text(source.replace(old, new))
        done = outlast(*command, "--config=tiny.toml", "--trainer=scaled:Scaled", cwd=tmp_path)
        return done.returncode, done.stdout + done.stderr

    Path("tiny.toml").write_text(to_toml(tiny_config(tmp_path / "run", training={"steps": 4})))
    assert run()[0] == EXIT_OK
    code, output = run()
    assert code == EXIT_OK and "nothing to do" in output and "recomputing" not in output and "groups" not in output
    code, output = run("* 2", "* 2.5")
    assert code == EXIT_REFUSED and "another experiment" in output, output
    code, output = run("count", "num_targets")
    assert code == EXIT_OK, output
