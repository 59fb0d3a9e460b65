"""What the scripts install, and that they reject other systems before they install anything."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from paths import ROOT


@pytest.mark.parametrize("script", ["scripts/demo", "scripts/check", "scripts/gpu"])
def test_scripts_reject_other_systems_before_installing(script: str, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    (tmp_path / "uname").write_text("#!/bin/sh\necho Darwin\n")
    (tmp_path / "uname").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.defpath}"}
    result = subprocess.run(["bash", script], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=60)
    assert result.returncode == 2 and re.fullmatch(r"outlast: \S+ needs Linux, but this is Darwin\..*\n", result.stderr)
    assert not (tmp_path / ".venv").exists()


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Return a clone whose `.venv` has stand-ins. Its pip appends its arguments to `installed`, or fails if told to."""
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    (tmp_path / ".venv/bin").mkdir(parents=True)
    python = (
        '[[ $* == *install* ]] || exit 0; [ -e offline ] && echo "no route" && exit 1; echo "${*#*.txt}" >>installed'
    )
    for name, code in {".venv/bin/python": python, ".venv/bin/outlast": 'echo "outlast $*"'}.items():
        (tmp_path / name).write_text(f"#!/usr/bin/env bash\n{code}\n")
        (tmp_path / name).chmod(0o755)
    for name in ("constraints.txt", "pyproject.toml"):
        (tmp_path / name).touch()
    shutil.copy(ROOT / ".python-version", tmp_path)
    return tmp_path


def run_script(clone: Path, *args: str) -> tuple[subprocess.CompletedProcess[str], set[str]]:
    """Return a script's result, and the requirements that it has given to pip."""
    (clone / "installed").write_text("")
    result = subprocess.run(["bash", *args], cwd=clone, capture_output=True, text=True, timeout=60)
    lines = (line.partition("--progress-bar off")[2] for line in (clone / "installed").read_text().splitlines())
    return result, {word for line in lines for word in line.split() if not word.startswith("-")}


def test_the_demo_installs_what_it_needs_and_the_other_scripts_add_the_rest(clone: Path) -> None:
    result, installed = run_script(clone, "scripts/demo", "--run-dir", "here")
    assert installed == {".", "grain", "tensorboard"} and result.stdout.endswith("outlast demo --run-dir here\n")
    assert run_script(clone, "scripts/demo")[1] == set()
    assert run_script(clone, "scripts/_venv")[1] == {".[dev]"}
    assert run_script(clone, "scripts/_venv")[1] == run_script(clone, "scripts/demo")[1] == set()


def test_a_python_that_is_too_new_gets_one_line_and_no_environment(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(clone / ".venv")
    (python := clone / "python3").write_text('#!/bin/sh\n[ "$1" = --version ] && echo Python 3.15.1\n')
    python.chmod(0o755)
    monkeypatch.setenv("PYTHON", str(python))
    result, _ = run_script(clone, "scripts/demo")
    assert result.returncode == 2 and re.fullmatch(
        r"outlast: .* 3\.15\.1; .* need Python .*3\.14\. .*\n", result.stderr
    )
    assert not (clone / ".venv").exists()


@pytest.mark.parametrize("script", ["scripts/demo", "scripts/_venv"])
def test_a_failed_installation_shows_pips_output_and_is_repeated(clone: Path, script: str) -> None:
    (clone / "offline").touch()
    result, _ = run_script(clone, script)
    assert result.returncode == 1 and "no route" in result.stderr and "outlast demo" not in result.stdout
    (clone / "offline").unlink()
    assert run_script(clone, script)[1]
