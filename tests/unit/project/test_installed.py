"""The configs, manual and examples that an installed outlast provides without a clone."""

import re
from pathlib import Path

import pytest
from manual import page_text
from paths import ROOT

from outlast.cli import main
from outlast.config.bundled_files import bundled_configs, bundled_docs, resolve_config_file
from outlast.config.sources.parser import take_config_file
from outlast.config.toml_writer import field_descriptions
from outlast.launch.command_line.options import LaunchConfig
from outlast.trainer.config import Config


def test_bundled_config_is_found_by_name_unless_that_path_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    file, _ = take_config_file(["--config", "small_cpu"])
    assert file is not None and Path(file).read_text() == (ROOT / "configs/small_cpu.toml").read_text()
    Path("small_cpu").write_text("")
    assert resolve_config_file("small_cpu") == "small_cpu"


@pytest.mark.parametrize("name", ["smal_cpu", "configs/small_cpu.toml"])
def test_missing_config_error_suggests_a_bundled_one(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["config", name]) == 2
    assert "did you mean --config small_cpu" in capsys.readouterr().err


def test_configs_named_in_readme_and_trainer_page_exist() -> None:
    text = (ROOT / "README.md").read_text() + page_text("trainer")
    assert (named := set(re.findall(r"--config (\w+)\b(?!/|\.)", text))) and named <= set(bundled_configs())


def test_help_refers_only_to_installed_files() -> None:
    sections = [type(getattr(Config(), name)) for name in Config.__dataclass_fields__]
    help_text = " ".join(text for cls in [LaunchConfig, *sections] for text in field_descriptions(cls).values())
    assert not re.findall(r"(?:docs|scripts|configs|examples)/[\w.-]+", help_text)
    assert set(re.findall(r"`outlast docs ([\w-]+)`", help_text)) <= set(bundled_docs())


def test_docs_command_prints_a_page_and_rejects_a_typo(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["docs", "launch"]) == 0
    assert capsys.readouterr().out == page_text("launch")
    assert main(["docs", "lanch"]) == 2
    assert "did you mean launch?" in capsys.readouterr().err
