"""Parsing and validation of the launcher's options."""

from pathlib import Path

import pytest

from outlast.errors import ConfigError
from outlast.trainer.commands.launch import read_options


def test_groups_flag_and_group_size_must_agree(tmp_path: Path) -> None:
    file = tmp_path / "c.toml"
    file.write_text("[fault_tolerance]\ngroup_size = 4\n")
    assert read_options([]).groups == 3
    assert read_options(["--config", str(file)]).groups == 4
    assert read_options(["--config", str(file), "--groups=4"]).groups == 4
    with pytest.raises(ConfigError, match=r"--groups 2 contradicts fault_tolerance\.group_size = 4"):
        read_options(["--config", str(file), "--groups=2"])
    with pytest.raises(ConfigError, match="contradicts"):
        read_options(["--groups=2", "--fault_tolerance.group_size=3"])
    with pytest.raises(ConfigError, match="expected 1 to"):
        read_options(["--groups=0"])


def test_run_dir_alone_resumes_with_the_stored_config(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("[training]\nsteps = 9\n[fault_tolerance]\ngroup_size = 4\n")
    options = read_options(["--run-dir", str(tmp_path)])
    assert options.config.training.steps == 9 and options.groups == 4 and options.run_dir == str(tmp_path)
    assert read_options([f"--job.run_dir={tmp_path}", "--groups=2"]).groups == 2, "groups may differ from before"
    with pytest.raises(ConfigError, match="give one of them"):
        read_options(["--run-dir", str(tmp_path), "--job.run_dir=elsewhere"])


def test_ranks_per_group_and_shard_degree_must_agree(tmp_path: Path) -> None:
    assert read_options([]).ranks == 1
    for args in (["--ranks-per-group=2"], ["--parallelism.data_parallel_shard_degree=2"]):
        options = read_options(args)
        assert (options.ranks, options.config.parallelism.data_parallel_shard_degree) == (2, 2)
    with pytest.raises(ConfigError, match=r"--ranks-per-group 2 contradicts .*degree = 4"):
        read_options(["--ranks-per-group=2", "--parallelism.data_parallel_shard_degree=4"])
    with pytest.raises(ConfigError, match="expected 1 to"):
        read_options(["--ranks-per-group=0"])
    (tmp_path / "config.toml").write_text("[parallelism]\ndata_parallel_shard_degree = 2\n")
    assert read_options(["--run-dir", str(tmp_path)]).ranks == 2
    assert read_options(["--run-dir", str(tmp_path), "--ranks-per-group=1"]).ranks == 1, "may differ from before"
