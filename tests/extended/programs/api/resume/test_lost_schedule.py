"""Each front end rejects a resume that has lost its schedule, and verifies one that hasn't, after a kill and a stop."""

import os
import re
from pathlib import Path

import pytest
from cases import in_full
from forked import FRAMEWORKS, TORCH, Forked, outlast
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED

SCRIPT = str(PROGRAMS_DIR / "scheduled_programs.py")
VERIFIED = "verified, bitwise as without faults"
each_front_end = pytest.mark.parametrize("front_end", ["loop", "hf", "lightning"])
each_fault = pytest.mark.parametrize("fault", ["kill", "stop"])


def launch(directory: Path, front_end: str, kind: str, fault: str = "") -> tuple[int | None, str]:
    """Launch the program, and once more if it was stopped. Return the last exit code, and all output."""
    directory.mkdir(exist_ok=True)
    if fault:
        (directory / fault).touch()
    command = ["-m", "outlast.cli", "launch", SCRIPT, "--run-dir=run", "--page=off", "--", front_end, kind]
    out = directory.with_suffix(".txt")
    out.unlink(missing_ok=True)
    code = Forked(command, out, None, os.environ, directory, server=TORCH if front_end == "loop" else FRAMEWORKS).wait(
        240
    )
    output = out.read_text()
    if code == EXIT_STOPPED and fault:
        code, resumed = launch(directory, front_end, kind)
        output += resumed
    return code, output


@each_front_end
@each_fault
def test_a_lost_schedule_is_rejected(tmp_path: Path, front_end: str, fault: str) -> None:
    code, out = launch(tmp_path / "host", front_end, "lost", fault)
    assert code == EXIT_REFUSED and "the learning rate was" in out, out
    assert out.count("resuming once more") == 1 and not (tmp_path / "host/weights.json").exists(), out


@each_front_end
def test_a_saved_schedule_is_verified(tmp_path: Path, front_end: str) -> None:
    assert launch(tmp_path / "whole", front_end, "saved")[0] == EXIT_OK
    for fault in ("kill", "stop"):
        code, out = launch(tmp_path / fault, front_end, "saved", fault)
        assert code == EXIT_OK and "verified the resume: the steps up to" in out, out
        assert f"resumes: {VERIFIED}" in out and not re.search("warning:|once more", out), out
        for file in (
            "weights.json",
            *(["out/lightning_logs/version_0/metrics.csv"] if front_end == "lightning" else []),
        ):
            assert (tmp_path / fault / file).read_text() == (tmp_path / "whole" / file).read_text()
    for command in ("status", "audit"):
        assert VERIFIED in outlast(command, "run", cwd=tmp_path / "stop").stdout


@pytest.mark.parametrize("front_end", ["loop", *in_full("hf", "lightning")])
def test_a_schedule_that_differs_from_itself_continues(tmp_path: Path, front_end: str) -> None:
    code, out = launch(tmp_path / "host", front_end, "varying", "kill")
    assert code == EXIT_OK and "differs between two equal resumes" in out, out
    assert "resumes: continued, but not bitwise, since step 5" in out, out
