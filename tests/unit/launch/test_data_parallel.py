"""`outlast launch --data-parallel`: the settings that follow from it, and how it stays fixed for a run."""

import os
from pathlib import Path

import pytest
from launch_options import read_script_options

from outlast.config import kept_toml
from outlast.config.sources.script_options import ScriptOptions
from outlast.errors import ConfigError
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.script import launch_command
from outlast.programs.records.script_start import fix_options
from outlast.utils.batch_multiplier import batch_multiplier, batch_size_notices, data_parallel

DILOCO = "--fault_tolerance.semi_sync_method=diloco"


@pytest.fixture(autouse=True)
def own_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.chdir(tmp_path)


def options_of(flags: str, has_mesh: bool = False) -> LaunchOptions:
    return read_script_options(flags.split(), has_mesh)


def start(flags: str, is_only_user: bool = True) -> tuple[int | None, int | None, int, str]:
    """Store what a launch does before it trains, and return its option, multiplier, groups and accumulation."""
    options, run_dir = options_of(f"{flags} --run-dir=run"), Path("run")
    run_dir.mkdir(exist_ok=True)
    fixed = fix_options(run_dir, options.script_options, 1, is_only_user=is_only_user)
    (run_dir / "config.toml").write_text(kept_toml(options.config))
    return fixed.data_parallel, fixed.batch_multiplier, options.groups, options.config.training.accumulation


@pytest.mark.parametrize(
    ("flags", "groups", "expected"),
    [
        ("", 4, 4),
        ("--groups 5", 5, 5),
        ("--ranks-per-group 2", 2, 2),
        ("--ranks-per-group 8 --groups 4", 4, 4),  # a mesh
        ("--fault_tolerance.group_size=2", 2, 2),
        ("--fault_tolerance.mixed_hardware", 4, 4),
        ("--batch-multiplier 4", 4, 4),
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


@pytest.mark.parametrize("flags", ["", "0", "-1", "two", "1.5", "100001", "4 --batch-multiplier 2"])
def test_invalid_values(flags: str) -> None:
    with pytest.raises(ConfigError, match=r"^--data-parallel"):
        options_of(f"--data-parallel {flags}")


def test_the_built_in_trainer_is_told_its_own_settings() -> None:
    with pytest.raises(ConfigError, match=r"--training\.accumulation=float"):
        launch_command(["--data-parallel", "2"])


def test_exact_accumulation_can_be_chosen_and_is_kept() -> None:
    Path("exact.toml").write_text('[training]\naccumulation = "exact"\n')
    assert options_of("--data-parallel 2 --config exact.toml").config.training.accumulation == "exact"
    for flags in ("--data-parallel 2 --training.accumulation=exact", "--data-parallel 2", ""):
        assert start(flags) == (2, 2, 2, "exact")


def test_it_is_stored_with_the_run() -> None:
    Path("empty.toml").touch()
    for flags in (
        "--data-parallel 2",
        "",
        "--data-parallel 2",
        "--batch-multiplier 2",
        "--config empty.toml --groups 2",
    ):
        assert start(flags, is_only_user=False) == (2, 2, 2, "float")
    for flag in ("--data-parallel 3", "--batch-multiplier 3"):
        with pytest.raises(ConfigError, match=f"^{flag}, but .* was started with --data-parallel 2, "):
            start(flag, is_only_user="multiplier" in flag)


def test_it_can_be_added_or_changed_only_before_the_run_is_in_use() -> None:
    assert start("--groups 4 --batch-multiplier 4") == (None, 4, 4, "exact")
    with pytest.raises(ConfigError, match="was started without --data-parallel, "):
        start("--data-parallel 4", is_only_user=False)
    assert start("--data-parallel 2") == (2, 2, 2, "float")
    assert start("--data-parallel 1") == (1, 1, 1, "float")


def test_ranks_see_it_and_further_groups_are_spares() -> None:
    ScriptOptions(data_parallel=2).export()
    assert (data_parallel(), batch_multiplier()) == (2, 2)
    assert batch_size_notices(2, None, workers=3) == ["--data-parallel 2: each step has 2 microbatches"]
    ScriptOptions(batch_multiplier=2).export()
    assert (data_parallel(), batch_multiplier()) == (None, 2)
    running, idle = batch_size_notices(2, None, workers=3)
    assert running.startswith("--batch-multiplier 2: ") and "--data-parallel 3" in idle
