"""`python -m outlast.script` without fault tolerance follows each flag, or says that it doesn't."""

import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from outlast.config.context.launch_context import LaunchContext, launch_context
from outlast.core.run_dir.checkpoint_files import checkpoint_steps
from outlast.launch.rank.standalone import follow_plan
from outlast.script import _read_plan
from tests.unit.programs.api.test_arguments import train


@pytest.fixture(autouse=True)
def own_process_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(vars(launch_context), vars(LaunchContext())), mock.patch.dict(os.environ):
        yield


def start(*flags: str) -> None:
    vars(launch_context).update(vars(LaunchContext()))
    follow_plan(launch_context, _read_plan([__file__, *flags]))


def test_the_first_training_is_kept_where_the_flags_say(capsys: pytest.CaptureFixture[str]) -> None:
    start("--job.run_dir=named", "--checkpoint.interval=2")
    for _ in range(2):
        train("own", check_data=False)
    assert sorted(checkpoint_steps("named")) == [2, 3] and not Path("own").exists()
    assert "warning" not in capsys.readouterr().out
    assert train("second") and "ignoring job.run_dir after the first training" in capsys.readouterr().out


def test_two_trainings_never_share_the_store() -> None:
    start("--checkpoint.store=store")
    for expected in ("store", ""):
        launch_context.place_training(Path("out/_outlast"), is_custom_loop=False)
        launch_context.has_begun = True
        assert launch_context.store_for({}) == expected


def test_settings_that_need_a_group_or_a_launcher_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    start("--training.accumulation=float", "--alerts.to=true")
    output = capsys.readouterr().out
    assert "ignoring training.accumulation" in output and "ignoring alerts.to" in output
    assert launch_context.config.training.accumulation == "exact"
