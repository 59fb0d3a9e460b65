"""An option of outlast after `--` gets a warning, unless it is the script's own."""

import argparse

import pytest

from outlast.config.context.launch_context import LaunchContext
from outlast.config.context.rank_plan import RankPlan
from outlast.config.sources.precedence import Origin
from outlast.launch.rank.misplaced_options import watching_arguments
from outlast.programs.api.run_settings import run_settings
from outlast.utils.user_program import Program

ARGS = ("--lr", "1", "--checkpoint.store=s3://bucket/mine", "--groups", "2", "--data-parallel=2")


def new_context() -> LaunchContext:
    return LaunchContext(RankPlan(program=Program("train.py", ARGS), origins={"data_parallel": Origin.FLAG}))


@pytest.mark.parametrize(
    ("own_options", "named"),
    [
        ([], "--checkpoint.store"),
        (["--lr"], "--checkpoint.store, --groups"),
        (["--checkpoint.store"], "--groups"),
        (["--checkpoint.store", "--groups"], ""),
    ],
)
def test_only_options_that_no_parser_accepts_are_named(own_options: list[str], named: str) -> None:
    original = argparse.ArgumentParser.parse_known_args
    with watching_arguments(context := new_context()):
        for option in own_options:
            parser = argparse.ArgumentParser()
            parser.add_argument(option)
            parser.parse_known_args(ARGS)
        warnings = run_settings(context).warnings
        assert argparse.ArgumentParser.parse_known_args is original
    assert [f"gets {named} after" in line for line in warnings] == ([True] if named else [])


def test_a_script_that_rejects_the_option_gets_the_remedy(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit), watching_arguments(new_context()):
        argparse.ArgumentParser().parse_args(ARGS)
    assert "put outlast's options before `--`" in capsys.readouterr().out
