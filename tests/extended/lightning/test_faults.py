"""`outlast.lightning.survive`: a Lightning Trainer produces the same weights and logs whichever group is killed."""

import csv
import re
from pathlib import Path

import pytest
from forked import EXACT, FRAMEWORKS, OUTLAST
from holds import Hold, hold_env
from paths import PROGRAMS_DIR
from shared_session import shared_directory

from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_OK, EXIT_REFUSED

SCRIPT = str(PROGRAMS_DIR / "lightning_trainer.py")
MOMENTS = "1:5:unit 0:14:reduced 1:22:validation"
REJECTED = {
    "moved": "has no lightning.pytorch.loops.fit_loop._FitLoop._old_name",
}
"""The expected part of the error message for each case."""


def run_cases(directory: Path) -> None:
    launch = [*OUTLAST, "launch", SCRIPT, "--groups=2", *EXACT, "--run-dir=run", "--fault_tolerance.detection=0.2"]
    holds = hold_env(*(Hold(step, groups=2) for step in (0, 12, 20, 30, 40)))
    FRAMEWORKS.record(directory / "groups", launch, MOMENTS=MOMENTS, PACE="0.03", STRUCK=".", **holds)
    FRAMEWORKS.record(directory / "alone", [SCRIPT])
    for case in ("short", *REJECTED):
        FRAMEWORKS.record(directory / case, [SCRIPT, case])


@pytest.fixture
def runs() -> Path:
    """Run all cases unless any worker has, and return their parent directory."""
    return shared_directory("lightning-faults", None, run_cases)


def output_of(run: Path, code: int = EXIT_OK) -> str:
    """Assert that a run exited with `code`, and return its output."""
    out = (run / "out.txt").read_text()
    assert (run / "code").read_text() == str(code), out
    return out


def logged(run: Path) -> list[dict[str, str]]:
    """Return the rows of the CSV log."""
    [file] = run.glob("lightning_logs/version_*/metrics.csv")
    lines = csv.DictReader(file.read_text().splitlines())
    return [{name: value for name, value in row.items() if value} for row in lines]


def test_killed_groups_match_the_weights_and_log_of_one_process(runs: Path) -> None:
    alone, groups = output_of(runs / "alone"), output_of(runs / "groups")
    one, several = (
        checkpoint_files.done_marker(runs / "alone/_outlast"),
        checkpoint_files.done_marker(runs / "groups/run"),
    )
    assert one and several and one["step"] == 56
    assert several["digest"] == one["digest"]
    assert {f.name for f in (runs / "groups").glob("*:*")} == {*MOMENTS.split()}, "every fault was injected"
    last = alone.splitlines()[-1]
    assert last.startswith("fitted: 56 ") and last in groups and groups.count("fitted: ") == 1
    assert re.search(r"^\[g\d\] epoch 1, step \d+: .*held out \d", groups, re.MULTILINE), "in place of a progress bar"
    assert "INFO:lightning" not in groups, "launch leaves logging to the script"
    lines = logged(runs / "groups")
    once = [line for i, line in enumerate(lines) if line not in lines[:i]]  # a new leader logs some rows again
    assert once == logged(runs / "alone")
    places = {directory: runs / directory / "lightning_logs/version_0/checkpoints" for directory in ("alone", "groups")}
    kept = {directory: {f.name for f in place.iterdir()} for directory, place in places.items()}
    assert kept["alone"] <= kept["groups"]


def test_training_step_may_omit_batch_idx(runs: Path) -> None:
    assert output_of(runs / "short").splitlines()[-1] == output_of(runs / "alone").splitlines()[-1], (
        "the losses are equal too"
    )


@pytest.mark.parametrize("case", REJECTED)
def test_an_unsupported_trainer_is_rejected_in_one_line(runs: Path, case: str) -> None:
    out = output_of(runs / case, EXIT_REFUSED)
    assert REJECTED[case] in out.splitlines()[-1] and "Traceback" not in out
