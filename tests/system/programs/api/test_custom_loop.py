"""`outlast.run`: a custom loop is bitwise reproducible under faults, and contract violations are reported."""

import os
from pathlib import Path

import pytest
from forked import Forked, outlast
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_UNSAVED

SCRIPT = PROGRAMS_DIR / "own_loop.py"


def run_alone(directory: Path, case: str = "", **env: str) -> tuple[int, str]:
    """Run `python own_loop.py CASE` in a directory, and return its exit code and output."""
    directory.mkdir(exist_ok=True)
    out = directory / "out.txt"
    code = Forked([str(SCRIPT), case], out, None, os.environ | env, directory).wait(120.0)
    return code, out.read_text()


@pytest.fixture(scope="module")
def reference_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of an uninterrupted run."""
    directory = tmp_path_factory.mktemp("reference")
    code, out = run_alone(directory)
    assert code == EXIT_OK, out
    assert "after step 60: best" in out and out.endswith("saved by the script\n")
    return directory / "run"


def launch(directory: Path, *options: str, case: str = "", **env: str) -> tuple[int, str]:
    """Run `outlast launch own_loop.py` with the run directory `directory/run`, and return its exit code and output."""
    directory.mkdir(exist_ok=True)
    flags = ["--run-dir", str(directory / "run"), "--fault_tolerance.detection=0.2", *options]
    done = outlast("launch", SCRIPT, *flags, "--", case, cwd=directory, STRUCK=str(directory), **env)
    return done.returncode, done.stdout + done.stderr


def test_a_second_ctrl_c_exits_immediately_with_one_line(tmp_path: Path) -> None:
    code, out = run_alone(tmp_path, "ctrl-c twice")
    assert code == EXIT_UNSAVED
    last = "outlast: interrupted again during shutdown; steps since the last checkpoint are lost\n"
    assert out.endswith(last) and "Traceback" not in out


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("iterator", "microbatch 0 was computed twice, as a check, and gave a different loss"),
        ("counter", "expected a pure function of microbatch.number"),
        ("breaks", "step 3: the loop over its microbatches was left early"),
        ("forgotten", "AdamW has a scheduler that wasn't given"),
    ],
)
def test_a_contract_violation_is_reported_in_one_line(tmp_path: Path, case: str, message: str) -> None:
    code, out = run_alone(tmp_path, case)
    assert code not in (EXIT_OK, None) and "Traceback" not in out
    assert message in out, out


def test_resume_rejects_different_initial_weights(tmp_path: Path) -> None:
    run_alone(tmp_path, "sigterm")
    code, out = run_alone(tmp_path, "unseeded")
    assert code != EXIT_OK and "'initial_state'" in out.splitlines()[-1], out


def test_an_update_that_differs_between_groups_is_rejected_with_the_difference(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "--groups", "2", case="clock")
    assert code != EXIT_OK and "the same gradient led to a different state" in out
    assert "AdamW.param_groups.0.lr is 0." in out


def test_sample_and_export_reject_the_run_of_a_custom_loop(reference_run: Path) -> None:
    for command in (
        ["sample", reference_run, "--prompt", "a"],
        ["export", reference_run, "--to", reference_run / "out"],
    ):
        done = outlast(*command)
        assert done.returncode == EXIT_REFUSED and done.stderr.count("\n") == 1
        assert "was trained by a script" in done.stderr and "torch.save" in done.stderr
