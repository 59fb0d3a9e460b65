"""Compatibility with other versions of torch and Python than the pinned ones."""

import re
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from paths import ROOT

import outlast
from outlast.launch.replicas.forkserver import preload_modules
from outlast.trainer.commands.launch import PRELOAD

SOURCES = sorted(Path(outlast.__file__).parent.rglob("*.py"))


def test_the_fork_server_skips_a_module_that_fails_on_import(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "moody.py").write_text("raise RuntimeError('not today')")
    monkeypatch.syspath_prepend(tmp_path)
    preload_modules(["moody"])
    assert "moody" not in sys.modules


def test_the_fork_server_fails_without_a_module_that_ranks_need(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "outlast.trainer.launching.worker", None)  # as if it couldn't be imported
    with pytest.raises(ImportError):
        preload_modules(PRELOAD)


def test_nothing_is_imported_from_private_modules_of_torch() -> None:
    private = re.compile(r"^\s*(?:from|import) (torch(?:\.\w+)*\._\w+)", re.M)
    assert not {f"{file.name}: {name}" for file in SOURCES for name in private.findall(file.read_text())}


@pytest.mark.parametrize(
    ("python", "machine", "wanted"),
    [("3.13", "x86_64", True), ("3.14", "x86_64", False), ("3.13", "aarch64", False)],
)
def test_torchft_is_an_extra_that_applies_where_it_has_wheels(python: str, machine: str, wanted: bool) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    environment = {"python_version": python, "sys_platform": "linux", "platform_machine": machine}
    extra = [*map(Requirement, project["optional-dependencies"]["torchft"])]
    assert {r.name for r in extra if r.marker.evaluate(environment)} == ({r.name for r in extra} if wanted else set())
    needed = {Requirement(line).name for line in project["dependencies"]}
    assert {"torch", "numpy"} <= needed and not {"torchft", "opentelemetry-sdk"} & needed
