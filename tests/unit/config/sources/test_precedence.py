"""Which value of a setting wins, and what is said about the others."""

import inspect
import json
import re

import pytest
from launch_options import read_script_options
from settings_matrix import ARGUMENTS, COMMANDS, GOLDEN, SCRIPT, TRAIN, TRAINER, observe

import outlast
from outlast.config.context.launch_context import LaunchContext
from outlast.config.context.rank_plan import RankPlan
from outlast.config.sources.precedence import Candidate, Origin
from outlast.config.sources.script_options import SURVIVE_ARGUMENTS
from outlast.programs.api.run_settings import run_settings

RECORDED = json.loads(GOLDEN.read_text())


@pytest.mark.parametrize("command", COMMANDS)
def test_each_entry_point_decides_as_recorded(command: str) -> None:
    assert observe(command) == RECORDED[command]


def test_each_flag_that_the_script_overrides_gets_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    observe(f"{SCRIPT} FLAGS ARGUMENTS")
    named = re.findall(r"warning: (\w+)=.* in the script overrides --", capsys.readouterr().out)
    assert set(named) == ARGUMENTS.keys() - {"allow_change"}


@pytest.mark.parametrize("entry", [SCRIPT, TRAINER, TRAIN])
def test_flags_that_override_a_file_get_one_line(entry: str, capsys: pytest.CaptureFixture[str]) -> None:
    observe(f"{entry} --config=file.toml --checkpoint.interval=9 --checkpoint.interval_s=30")
    output = capsys.readouterr().out
    assert output.count("overrides") == 1 and "warning" not in output
    assert "the command line overrides checkpoint.interval in the config file" in output


@pytest.mark.parametrize(
    "words",
    [
        "--run-dir=stored FLAGS",
        "--run-dir=stored --data-parallel=2 ARGUMENTS",
        "--checkpoint.store=./script/ --checkpoint.interval=5 ARGUMENTS",
        "--groups=1 --groups=2",
    ],
)
def test_defaults_stored_values_and_equal_values_are_no_conflict(
    words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "exit" not in observe(f"{SCRIPT} {words}") and not capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--fault_tolerance.replica_id=4", "the launcher overrides --fault_tolerance.replica_id=4"),
        ("--checkpoint.store=a --survive=store=b", "--checkpoint.store=a overrides --survive store=b"),
        ("--survive=seed=3", "ignoring seed in --survive"),
    ],
)
def test_a_flag_without_effect_gets_a_warning(flags: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    observe(f"{SCRIPT} {flags}")
    assert f"warning: {message}" in capsys.readouterr().out


@pytest.mark.parametrize(("flags", "expected"), [([], 500), (["--checkpoint.interval=100"], 100)])
def test_a_trainers_interval_is_only_a_default(flags: list[str], expected: int) -> None:
    options = read_script_options(flags)
    context = LaunchContext(RankPlan(options.config, origins=options.origins))
    settings = run_settings(context, checkpoint_every=Candidate("checkpoint.interval", 500, Origin.TRAINER))
    assert (settings.checkpoint_interval, settings.warnings) == (expected, [])


def test_survive_takes_every_argument_that_can_be_typed() -> None:
    objects = {"model", "others", "data", "variables", "mesh", "accelerator"}
    from_trainer = {"steps", "epochs", "microbatches"}
    assert inspect.signature(outlast.run).parameters.keys() - SURVIVE_ARGUMENTS.keys() == objects | from_trainer


def test_an_argument_in_survive_acts_like_its_flag() -> None:
    arguments = "store=Flag,checkpoint_every=4,exact=false,recheck=0.4,run_dir=stored,allow_change=seed"
    flags = (
        "--checkpoint.store=Flag --checkpoint.interval=4 --training.accumulation=float --fault_tolerance.recheck=0.4"
    )
    expected = observe(f"{SCRIPT} {flags} --job.run_dir=stored --allow-change=steps,seed") | {"survive": arguments}
    assert observe(f"{SCRIPT} --survive={arguments} --allow-change=steps") == expected
