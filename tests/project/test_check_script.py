"""`scripts/check` in a small repository, with shell functions in place of the tools that it runs."""

import shutil
import subprocess
from pathlib import Path

import pytest
from paths import ROOT


@pytest.mark.parametrize(
    ("tests", "changed"),
    [("touch ignored", ""), ("touch g0", "g0"), ("echo >>run_train.sh", "run_train.sh"), ("rm .ci/run", ".ci/run")],
)
def test_check_fails_if_the_tests_change_the_checkout(tests: str, changed: str, tmp_path: Path) -> None:
    tools = f"set -euo pipefail; ruff() {{ :; }}; basedpyright() {{ :; }}; python() {{ {tests}; }}"
    files = {"scripts/_venv": tools, "scripts/_titan": "install_titan_overlay() { :; }", ".gitignore": "ignored"}
    for name, text in (files | dict.fromkeys((".venv/triton", ".ci/run", "run_train.sh"), "")).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    shutil.copy(ROOT / "scripts/check", tmp_path / "scripts")
    command = ["bash", "-c", "unset ${!GIT_@}; git init -q && git add .ci run_train.sh && bash scripts/check"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert result.returncode == bool(changed) and changed in result.stdout, result.stdout + result.stderr
