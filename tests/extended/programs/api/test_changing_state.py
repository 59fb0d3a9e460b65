"""State whose structure changes during training survives heals and resumes, on any number of ranks."""

import os
from pathlib import Path

from forked import EXACT, Forked, outlast
from holds import Hold, hold_env
from paths import PROGRAMS_DIR

from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK, EXIT_REFUSED

SCRIPT = str(PROGRAMS_DIR / "changing_state.py")
SEMI_SYNC = ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=5")


def digest_alone(directory: Path, case: str = "") -> str:
    directory.mkdir()
    assert Forked([SCRIPT, case], directory / "out.txt", None, os.environ, directory).wait(120.0) == EXIT_OK
    return digest(directory)


def digest(directory: Path) -> str:
    done = checkpoint_files.done_marker(directory / "run")
    assert done and done["step"] == 40
    return done["digest"]


def launch(directory: Path, *options: str, case: str = "", code: int = EXIT_OK, **env: str) -> str:
    flags = ["--run-dir", str(directory / "run"), *EXACT, "--fault_tolerance.detection=0.2", *options]
    done = outlast("launch", SCRIPT, *flags, "--", case, cwd=directory, STRUCK=str(directory), **env)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def has_healed(directory: Path) -> bool:
    return any(event["kind"] == "heal" and not event["replayed"] for event in read_events(directory / "run"))


def test_groups_that_heal_end_early_and_reopen_match_one_process(tmp_path: Path) -> None:
    """The script always passes `resume=True`, also in the group that is restarted while its peer stops."""
    holds = hold_env(Hold(0, groups=2), Hold(23, groups=2))
    launch(tmp_path, "--groups=2", MOMENTS="1:6:unit 0:29:unit", END_AT="30", **holds)
    healed = has_healed(tmp_path)
    assert checkpoint_files.is_done(tmp_path / "run", 30)
    launch(tmp_path, "--groups=2")
    assert digest(tmp_path) == digest_alone(tmp_path / "alone")
    audit = outlast("audit", tmp_path / "run", tmp_path / "alone/run")
    assert audit.returncode == EXIT_OK and "40 of 40" in audit.stdout, audit.stdout
    assert healed


def test_a_sharded_state_heals_and_resumes_on_other_numbers_of_ranks(tmp_path: Path) -> None:
    launch(tmp_path, "--groups=1", case="shard", END_AT="5")
    holds = hold_env(Hold(5, groups=2), Hold(23, groups=2))
    launch(tmp_path, "--groups=2", "--ranks-per-group=2", case="shard", MOMENTS="1:8:unit", END_AT="32", **holds)
    healed = has_healed(tmp_path)
    launch(tmp_path, "--groups=1", "--ranks-per-group=3", case="shard", END_AT="36")
    launch(tmp_path, "--groups=1", "--ranks-per-group=1", case="shard")
    assert digest(tmp_path) == digest_alone(tmp_path / "alone", "shard")
    assert healed


def test_semi_sync_averages_a_second_module_and_rejects_unfreezing(tmp_path: Path) -> None:
    out = launch(tmp_path, "--groups=2", *SEMI_SYNC, case="semi-sync", MOMENTS="1:8:unit", PACE="0.05")
    heads = [line.partition("head:")[2] for line in out.splitlines() if "head:" in line]
    assert "1 restart" in out and len(heads) == 2 and heads[0] == heads[1], out  # from a peer or a checkpoint
    (tmp_path / "frozen").mkdir()
    out = launch(tmp_path / "frozen", "--groups=1", *SEMI_SYNC, code=EXIT_REFUSED)
    assert "model.0.weight became trainable during the run" in out
