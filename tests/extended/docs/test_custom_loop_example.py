"""Tests of examples/own_loop, its diff in docs/guides/recipes.md, and the README's first example."""

from pathlib import Path

from forked import EXACT, outlast

from tests.system.docs.test_custom_loop_example import PLAIN, STEPS, SURVIVES, digest, run

KILL_LEADER = """\
        if run.is_leader and step >= 3 and not Path("killed").exists():
            import os

            Path("killed").touch()
            os.kill(os.getpid(), 9)
"""
"""Kills the leader once, between the all-reduce and the optimizer step."""


def test_both_examples_train_and_a_kill_leaves_the_digest_unchanged(tmp_path: Path) -> None:
    run(PLAIN, tmp_path)
    (tmp_path / "gpt.pt").unlink()
    run(SURVIVES, tmp_path)
    (tmp_path / "gpt.pt").unlink()
    before, update, after = SURVIVES.read_text().partition("        optimizer.step()\n")
    script = tmp_path / "survives.py"
    script.write_text(before + KILL_LEADER + update + after)
    done = outlast("launch", script, "--groups", "3", *EXACT, "--run-dir", "run", "--", STEPS, cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "killed by SIGKILL" in done.stdout
    assert digest(tmp_path / "run") == digest(tmp_path / "runs" / "own_loop")
    assert (tmp_path / "gpt.pt").exists()
