"""Unmodified transformers and Lightning scripts overlap the all-reduce with backward, and survive a kill during it."""

from pathlib import Path
from typing import Any

import pytest
from cases import by_check
from forked import EXACT, FRAMEWORKS, OUTLAST
from paths import PROGRAMS_DIR

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK

NAMES = ("transformers", "lightning")
KILL = "1:3:overlap"


def launch(*args: str, groups: int = 2, flags: tuple[str, ...] = (), **env: str) -> dict[str, Any]:
    """Return a command and its variables. A survivor waits for its peer, so that a heal needs no timing."""
    sizes = [f"--groups={groups}", *EXACT, f"--fault_tolerance.min_replica_size={groups}"]
    sizes.append("--survive=untracked=folding_probe.freed,untracked=folding_probe._started")
    words = [*OUTLAST, "launch", str(PROGRAMS_DIR / "folding_script.py"), "--run-dir=run", *sizes, *flags, "--", *args]
    return {"words": words, "env": env}


def assert_same_digests(jobs: dict[str, Any], directory: Path) -> None:
    """Run some jobs, and assert that all finish with one digest and without a warning."""
    digests = {}
    for name, job in jobs.items():
        code, output = FRAMEWORKS.run(directory / name, job["words"], **job["env"])
        assert code == EXIT_OK and "warning" not in output, output
        digests[name] = (checkpoint_files.done_marker(directory / name / "run") or {})["digest"]
    assert len({*digests.values()}) == 1, digests


@pytest.mark.parametrize("framework", by_check(["lightning"], full=NAMES))
def test_a_kill_in_an_overlapped_all_reduce_changes_no_bit(framework: str, tmp_path: Path) -> None:
    jobs = {
        "unfolded": launch(framework, "hooked", groups=1),
        "killed": launch(framework, MOMENTS=KILL),
        "mixed": launch(framework, "hooked"),
    }
    if framework == "transformers":
        jobs["mixed ranks"] = launch(framework, "hooked", flags=("--ranks-per-group=2",))
        jobs["sharded"] = launch(framework, "sharded", flags=("--ranks-per-group=2",))
    assert_same_digests(jobs, tmp_path)
    assert {file.name for file in (tmp_path / "killed").glob("*:*")} == {KILL}
    assert len([*(tmp_path / "killed").glob("overlapped.*")]) == 2
    assert "sharded" not in jobs or len([*(tmp_path / "sharded").glob("started.*")]) == 2


@pytest.mark.parametrize("framework", by_check(["transformers"], full=NAMES))
def test_folding_changes_no_bit_in_semi_synchronous_training(framework: str, tmp_path: Path) -> None:
    flags = ("--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.sync_steps=2")
    jobs = {name: launch(framework, name, groups=1, flags=flags) for name in ("hooked", "folded")}
    assert_same_digests(jobs, tmp_path)
