"""`outlast launch --data-parallel`: the settings that follow from it."""

import os
from pathlib import Path

import pytest
from launch_options import read_script_options

from outlast.config.sources.script_options import ScriptOptions
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.script import launch_command
from outlast.utils.batch_multiplier import batch_multiplier, batch_size_notices, data_parallel

DILOCO = "--fault_tolerance.semi_sync_method=diloco"


@pytest.fixture(autouse=True)
def own_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.chdir(tmp_path)


def options_of(flags: str, has_mesh: bool = False) -> LaunchOptions:
    return read_script_options(flags.split(), has_mesh)


@pytest.mark.parametrize(
    ("flags", "groups", "expected"),
    [
        ("", 4, 4),
        ("--groups 5", 5, 5),
        ("--ranks-per-group 2", 2, 2),
        ("--ranks-per-group 8 --groups 4", 4, 4),  # a mesh
        ("--fault_tolerance.group_size=2", 2, 2),
        ("--fault_tolerance.mixed_hardware", 4, 4),
        ("--nodes-per-group 2 --run-dir run", 2, 2),
        ("--ray auto --run-dir run", 4, 4),
        ("--with-others --run-dir run", 1, 1),
        ("--with-others --run-dir run --groups 2", 2, 1),
        ("--lighthouse 127.0.0.1:1", 1, 1),
        (DILOCO, 4, 4),
        (f"--lighthouse 127.0.0.1:1 {DILOCO}", 1, 4),
        (f"--lighthouse 127.0.0.1:1 {DILOCO} --fault_tolerance.group_size=2", 1, 2),
    ],
)
def test_the_groups_of_this_host_and_of_the_run(flags: str, groups: int, expected: int) -> None:
    options = options_of(f"--data-parallel 4 {flags}")
    assert (options.groups, options.config.fault_tolerance.group_size) == (groups, expected)
    assert options.config.training.accumulation == "float"


def test_ranks_must_divide_it_unless_they_have_a_mesh() -> None:
    assert options_of("--data-parallel 3 --ranks-per-group 2", has_mesh=True).groups == 3
    with pytest.raises(ConfigError, match="--data-parallel 3 with 2 ranks per group: expected a multiple of 2"):
        options_of("--data-parallel 3 --ranks-per-group 2")


@pytest.mark.parametrize("flags", ["", "0", "-1", "two", "1.5", "100001"])
def test_invalid_values(flags: str) -> None:
    with pytest.raises(ConfigError, match=r"^--data-parallel"):
        options_of(f"--data-parallel {flags}")


def test_the_built_in_trainer_is_told_its_own_settings() -> None:
    with pytest.raises(ConfigError, match=r"--training\.accumulation=float"):
        launch_command(["--data-parallel", "2"])


def test_ranks_see_it_and_further_groups_are_spares() -> None:
    ScriptOptions(data_parallel=2).export()
    assert (data_parallel(), batch_multiplier()) == (2, 2)
    notices = batch_size_notices(2, None, workers=3, has_default_batch=False)
    assert notices == ["--data-parallel 2: each step has 2 microbatches"]


def test_idle_groups_are_reported_if_the_user_has_not_chosen_the_batch() -> None:
    ScriptOptions(data_parallel=1).export()
    (warning,) = batch_size_notices(1, None, workers=3, has_default_batch=True)
    assert "2 of them will be idle" in warning and "--data-parallel 3" in warning
