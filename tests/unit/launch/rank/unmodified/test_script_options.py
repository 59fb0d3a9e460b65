"""The launcher's options for scripts, and those of them that are fixed for a run."""

from pathlib import Path

import pytest
from launch_options import read_script_options

from outlast.errors import ConfigError
from outlast.launch.script import launch_command
from outlast.programs.records.script_start import fix_hash_seed, stored_hash_seed


def test_options_are_taken_from_among_the_settings() -> None:
    args = ["--groups", "2", "--data-parallel", "3", "--survive=check=false,digest_every=0", "--page=off"]
    options = read_script_options(args).script_options
    assert options.data_parallel == 3
    assert options.survive_arguments() == {"check": False, "digest_every": 0}
    for_trl = read_script_options(["--survive=reproducible=false,prompts_per_item=4"]).script_options
    assert for_trl.survive_arguments() == {"reproducible": False, "prompts_per_item": 4}
    assert read_script_options([*args, "--no-survive"]).script_options.survive_arguments() is None


@pytest.mark.parametrize(
    "args", [["--data-parallel"], ["--data-parallel=0"], ["--default-seed", "-1"], ["--survive", "check=maybe"]]
)
def test_invalid_value_is_rejected_with_its_flag(args: list[str]) -> None:
    with pytest.raises(ConfigError, match=args[0].partition("=")[0]):
        read_script_options(args)


def test_built_in_trainer_is_told_its_own_batch_size_setting() -> None:
    with pytest.raises(ConfigError, match=r"--training\.global_batch_size"):
        launch_command(["--data-parallel", "2"])


@pytest.mark.parametrize("flag", ["--run-dir", "--job.run_dir"])
def test_either_flag_for_the_run_directory_resumes_its_script(tmp_path: Path, flag: str) -> None:
    (tmp_path / "script.json").write_text('{"script": ["train.py"]}')
    with pytest.raises(ConfigError, match="records the run's script, is damaged"):
        launch_command([flag, str(tmp_path)])


def test_a_script_file_in_the_working_directory_is_not_resumed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "script.json").write_text("{}")
    with pytest.raises(ConfigError, match="applies only to a script"):
        launch_command(["--data-parallel", "2"])


def test_first_hash_seed_applies_unless_the_user_sets_another(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert stored_hash_seed(tmp_path) == {}
    for given, expected in (("7", "7"), ("8", "8"), ("", "7")):
        monkeypatch.setenv("PYTHONHASHSEED", given)
        assert fix_hash_seed(tmp_path) == stored_hash_seed(tmp_path) == {"PYTHONHASHSEED": expected}
        assert ("began with 7" in capsys.readouterr().err) == (given == "8")
