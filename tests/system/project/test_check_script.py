"""`scripts/check` in a small repository, with shell functions in place of the tools that it runs."""

import shutil
import subprocess
from pathlib import Path

import pytest
from paths import ROOT


def run_check(directory: Path, python: str, args: str = "") -> subprocess.CompletedProcess[str]:
    """Run the script, with the shell code `python` in place of the interpreter."""
    tools = f"set -euo pipefail; ruff() {{ echo lints; }}; basedpyright() {{ echo types; }}; python() {{ {python}; }}"
    titan = 'install_triton_if_missing() { :; }; install_titan() { echo installs "${@:2}"; }'
    files = {"scripts/_venv": tools, "scripts/_titan": titan, ".gitignore": "ignored"}
    for name, text in (files | dict.fromkeys((".ci/run", "run_train.sh"), "")).items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    shutil.copy(ROOT / "scripts/check", directory / "scripts")
    command = ["bash", "-c", f"unset ${{!GIT_@}}; git init -q && git add .ci run_train.sh && bash scripts/check {args}"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("tests", "changed"),
    [("touch ignored", ""), ("touch g0", "g0"), ("echo >>run_train.sh", "run_train.sh"), ("rm .ci/run", ".ci/run")],
)
def test_check_fails_if_the_tests_change_the_checkout(tests: str, changed: str, tmp_path: Path) -> None:
    result = run_check(tmp_path, tests)
    assert result.returncode == bool(changed) and changed in result.stdout, result.stdout + result.stderr


@pytest.mark.parametrize(("on_cpu", "on_gpu", "expected"), [(0, 0, 0), (0, 1, 1), (1, 0, 1), (0, 5, 0), (5, 5, 5)])
def test_the_pass_on_the_simulated_gpu_may_be_empty(on_cpu: int, on_gpu: int, expected: int, tmp_path: Path) -> None:
    python = f"[[ $* == *--simulated-gpu* ]] && return {on_gpu}; return {on_cpu}"
    assert run_check(tmp_path, python, "--full tests/unit").returncode == expected


@pytest.mark.parametrize(
    ("option", "selection"),
    [
        ("", "tests/unit tests/system -m essential"),
        ("--all", "tests/unit tests/system"),
        ("--remaining", "tests/system -m not essential"),
        ("--quick", "tests/unit"),
        ("--release", "tests --release --record=build/check.jsonl"),
        ("--full", "tests --full --record=build/check.jsonl"),
    ],
)
def test_each_check_selects_its_tiers_and_only_the_full_one_has_a_second_pass(
    option: str, selection: str, tmp_path: Path
) -> None:
    result = run_check(tmp_path, 'echo "$*"', f"{option} -k name")
    assert result.returncode == 0 and f" testpaths={selection} -k name\n" in result.stdout, (
        result.stdout + result.stderr
    )
    assert ("--simulated-gpu" in result.stdout) == (option == "--full")
    assert ("installs 0.4" in result.stdout) == (option in ("--release", "--full"))
    assert ("lints" in result.stdout) == (option != "--remaining")
    assert ("types" in result.stdout) == (option not in ("--quick", "--remaining"))


@pytest.mark.parametrize("args", ["tests", "-x tests/system/hf", "./tests/system/test_errors.py::test_name"])
def test_a_path_replaces_the_selection(args: str, tmp_path: Path) -> None:
    assert f" testpaths=tests/unit tests/system {args}\n" in run_check(tmp_path, 'echo "$*"', args).stdout


@pytest.mark.parametrize(("first", "second"), [(0, 0), (1, 0), (0, 1)])
def test_ci_runs_both_parts_and_fails_if_either_does(first: int, second: int, tmp_path: Path) -> None:
    for name in (".ci", "scripts"):
        (tmp_path / name).mkdir()
    shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    (tmp_path / "scripts/check").write_text(f'echo "check $*"; exit $(($# ? {second} : {first}))')
    command = ["bash", "-c", "chromedriver() { :; }; export -f chromedriver; bash .ci/run"]  # so it installs no browser
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (result.stdout, result.returncode) == ("check \ncheck --remaining\n", first or second)


def test_the_release_check_does_not_run_the_newest_versions(tmp_path: Path) -> None:
    assert run_check(tmp_path, ":", "--release").returncode == 0  # this repository lacks scripts/newest
