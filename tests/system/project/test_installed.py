"""The configs, manual and examples that an installed outlast provides without a clone."""

import tomllib
from pathlib import Path

from forked import outlast as outlast_command
from paths import ROOT

import outlast

PACKAGE = Path(outlast.__file__).parent


def test_package_data_includes_all_configs_and_pages() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    packaged = {file.resolve() for pattern in settings["package-data"]["outlast"] for file in PACKAGE.glob(pattern)}
    expected = [
        *(ROOT / "configs").glob("*.toml"),
        *(ROOT / "docs").rglob("*.md"),
        ROOT / "CHANGELOG.md",
        *(ROOT / "examples").glob("*/*.toml"),
    ]
    assert expected and {file.resolve() for file in expected} <= packaged


def test_example_trains_from_any_directory(tmp_path: Path) -> None:
    args = ("train", "--config", "flow_matching", "--training.steps=2", "--job.run_dir=run")
    result = outlast_command(*args, cwd=tmp_path, PYTHONPATH=str(PACKAGE.parent))
    assert result.returncode == 0, result.stderr
