"""No flag on the command line of `torchtitan.train` reaches the wrong program."""

import pytest

from outlast.config.sources.torchtitan_args import check_outlast_options, split_arguments
from outlast.errors import ConfigError


def test_flags_are_sorted_in_all_of_torchtitans_spellings() -> None:
    line = (
        "--module llama3 --fault-tolerance.replica-id 1 --checkpoint.interval 5 --fault_tolerance.no-should-quantize "
        "--outlast.checkpoint.interval 7 --fault_tolerance.module_fqns_per_model_fragment a,b c "
        "--fault_tolerance.group_size=2 --fault_tolerance.enable activation-checkpoint:none"
    )
    split = split_arguments(line.split())
    assert split.torchtitan == ("--module", "llama3", "--checkpoint.interval", "5", "activation-checkpoint:none")
    assert split.outlast == ("--checkpoint.interval", "7")
    assert split.fault_tolerance == {
        "replica_id": "1",
        "should_quantize": "false",
        "module_fqns_per_model_fragment": '["a b", "c"]',
        "group_size": "2",
        "enable": "true",
    }


def test_flag_without_a_value_is_rejected() -> None:
    with pytest.raises(ConfigError, match="group_size: a value is missing"):
        split_arguments(["--fault_tolerance.group_size", "--training.steps=3"])


@pytest.mark.parametrize(
    "option",
    [
        "--training.steps=3",
        "--training.local-batch-size 2",
        "--parallelism.data_parallel_shard_degree 2",
        "--module llama3",
        "--config llama3_debugmodel",
    ],
)
def test_torchtitans_flag_before_the_separator_is_rejected(option: str) -> None:
    with pytest.raises(ConfigError, match="put torchtitan's arguments after `--`"):
        check_outlast_options(["--groups=2", *option.split()])


def test_flag_that_both_programs_follow_is_announced(capsys: pytest.CaptureFixture[str]) -> None:
    check_outlast_options(["--checkpoint.interval", "5", "--checkpoint.store=bucket", "--training.threads=1"])
    assert "applying --checkpoint.interval to outlast's checkpoints" in capsys.readouterr().out
