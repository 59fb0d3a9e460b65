"""Parsing and validation of the launcher's options."""

import dataclasses
import re
import shlex
from pathlib import Path

import pytest
from launch_options import read_script_options

from outlast.config import kept_toml
from outlast.errors import ConfigError
from outlast.launch import chaos_schedule
from outlast.launch.command_line.options import group_config, read_join_options, threads_per_rank
from outlast.launch.multinode.shared_files import DirectoryFiles
from outlast.launch.script import launch_command
from outlast.trainer.commands.launch import read_options
from outlast.trainer.config import Config, load_config
from outlast.trainer.launching.loader import config_from_json


def test_options_become_the_config_of_each_group(tmp_path: Path) -> None:
    file = tmp_path / "tiny.toml"
    file.write_text("[training]\nsteps = 7\n")
    args = [
        "--config",
        str(file),
        "--groups",
        "3",
        "--chaos",
        "kill every 10s",
        "--chaos-seed",
        "5",
        "--optimizer.lr=0.1",
    ]
    options = read_options(args)
    assert options.groups == 3 and options.config_file == str(file)
    assert options.schedule == chaos_schedule.parse("kill every 10s", 5)
    assert type(options.config) is Config
    given = dataclasses.replace(
        options.config, fault_tolerance=Config().fault_tolerance, parallelism=Config().parallelism
    )
    assert given == load_config(file, ["--optimizer.lr=0.1"])
    config = group_config(options.config, 2, run_dir=tmp_path, lighthouse="http://127.0.0.1:1", threads=4)
    f = config.fault_tolerance
    assert (f.enable, f.replica_id, f.group_size, f.lighthouse) == (True, 2, 3, "http://127.0.0.1:1")
    assert (config.job.run_dir, config.training.threads, config.training.steps) == (str(tmp_path), 4, 7)
    assert config_from_json(dataclasses.asdict(config)) == config, "as the fork server receives it"


def test_invalid_options_are_rejected_before_anything_starts() -> None:
    with pytest.raises(ConfigError, match="chaos 'kill soon'"):
        read_options(["--chaos", "kill soon"])
    with pytest.raises(ConfigError, match="some groups would be idle"):
        read_options(["--groups=50"])
    with pytest.raises(ConfigError, match="no such run directory"):
        read_join_options(["nowhere"])


def help_of(capsys: pytest.CaptureFixture[str], *args: str) -> str:
    with pytest.raises(SystemExit) as end:
        launch_command(args)
    assert not end.value.code
    return capsys.readouterr().out


@pytest.mark.parametrize("program", [[], ["train.py"]])
def test_help_fits_a_screen_and_has_ten_options_of_a_script(
    program: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    output = help_of(capsys, *program, "--help")
    assert output.count("\n") <= 24 and max(map(len, output.splitlines())) <= 80
    flags = re.findall(r"^  (--[\w.-]+)", output, re.MULTILINE)
    assert len(flags) == 10 and flags[0] == "--checkpoint.store"
    everything = help_of(capsys, "train.py", "--help-all")
    assert all(flag in everything for flag in flags)


def test_the_full_help_lists_launcher_options_and_config_settings(capsys: pytest.CaptureFixture[str]) -> None:
    output = help_of(capsys, "--help-all")
    for option in ("--config", "--groups", "--run-dir", "--chaos", "--chaos-seed", "--training.steps"):
        assert option in output, option


def test_the_full_help_for_a_script_lists_only_what_applies(capsys: pytest.CaptureFixture[str]) -> None:
    output = help_of(capsys, "train.py", "--help-all")
    for shown in ("--run-dir DIR", "--groups N", "--training.threads=N", "--checkpoint.store"):
        assert shown in output, shown
    for hidden in ("--run_dir", "None", "--training.steps", "--model.", "--optimizer.", "keep_best"):
        assert hidden not in output, hidden


def test_settings_that_a_script_ignores_are_accepted_with_one_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    read_script_options(["--training.threads=2", "--checkpoint.interval=5"])
    read_options(["--training.steps=5"])
    assert capsys.readouterr().out == ""
    (file := tmp_path / "c.toml").write_text("[optimizer]\nlr = 0.1\n")
    read_script_options(["--config", str(file), "--training.steps", "5"])
    (line,) = capsys.readouterr().out.splitlines()
    assert "warning: ignoring training.steps, optimizer.lr, which only the built-in trainer uses" in line


def test_cores_are_shared_among_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: set(range(8)))
    assert [threads_per_rank(Config(), groups) for groups in (1, 3, 8, 20)] == [8, 2, 1, 1]
    assert threads_per_rank(load_config(None, ["--training.threads=5"]), 3) == 5


@pytest.mark.parametrize("among", [["--with-others"], ["--lighthouse=10.0.0.1:29510"]])
def test_resume_command_of_a_multi_host_launch_keeps_its_groups(tmp_path: Path, among: list[str]) -> None:
    semi_sync = ["--fault_tolerance.semi_sync_method=diloco", "--fault_tolerance.group_size=2"]
    args = [
        f"--run-dir={tmp_path}",
        *among,
        *semi_sync,
        "--training.global_batch_size=16",
        "--training.local_batch_size=2",
    ]
    one, two = (read_options([*args, "--groups=1", f"--ranks-per-group={ranks}"]) for ranks in (1, 2))
    (tmp_path / "config.toml").write_text(kept_toml(two.config))
    for before in (one, two):
        resumed = read_options(shlex.split(before.resume_command(tmp_path))[2:])
        assert (resumed.groups, resumed.ranks, resumed.lighthouse) == (before.groups, before.ranks, before.lighthouse)


def test_groups_and_ranks_count_across_hosts_with_nodes_per_group(tmp_path: Path) -> None:
    options = read_options(["--config=llama3_70B", "--nodes-per-group=16", f"--run-dir={tmp_path}"])
    assert (options.groups, options.ranks, options.local_ranks, options.with_others) == (4, 128, 8, True)
    (tmp_path / "config.toml").write_text(kept_toml(options.config))
    resumed = read_options(shlex.split(options.resume_command(tmp_path))[2:])
    assert (resumed.groups, resumed.ranks, resumed.nodes) == (4, 128, 16)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("", "needs a place where the hosts find each other"),
        ("--run-dir=x --lighthouse=127.0.0.1:1", "remove --lighthouse"),
        ("--run-dir=x --ranks-per-group=1", "with 1 rank per group: expected a multiple"),
        ("--run-dir=x --chaos='kill every 5s'", "use `outlast kill`"),
        ("--nodes-per-group=0", "expected 1 to 1000"),
    ],
)
def test_invalid_options_for_groups_that_span_hosts(args: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_options(["--nodes-per-group=2", *shlex.split(args)])


@pytest.mark.parametrize("flag", ["--with-others", "--nodes-per-group=2"])
def test_a_host_that_joins_ignores_the_stored_addresses_of_another(tmp_path: Path, flag: str) -> None:
    (tmp_path / "config.toml").write_text('[fault_tolerance]\nhost = "192.0.2.77"\nlighthouse = "http://127.0.0.1:1"\n')
    settings = read_options([f"--run-dir={tmp_path}", flag]).config.fault_tolerance
    assert (settings.host, settings.lighthouse) == (Config().fault_tolerance.host, "")


def test_hosts_with_a_token_meet_in_their_store_unless_others_have_met_in_the_run_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    args = ["--with-others", f"--run-dir={tmp_path / 'run'}", f"--checkpoint.store={tmp_path / 'store'}"]
    monkeypatch.delenv("OUTLAST_TOKEN", raising=False)
    assert not read_options(args).uses_store
    monkeypatch.setenv("OUTLAST_TOKEN", "a" * 32)
    assert read_options(args).uses_store
    assert not read_options(args[:2]).uses_store
    (tmp_path / "run" / "machines").mkdir(parents=True)
    DirectoryFiles(tmp_path / "run").open()
    assert not read_options(args).uses_store
