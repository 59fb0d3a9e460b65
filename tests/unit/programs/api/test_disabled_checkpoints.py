"""A script with `--checkpoint.enable=false`: nothing is written, and nothing goes on without the trained weights."""

from unittest import mock

import pytest
import torch

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import CheckpointSettings, Settings
from outlast.core.events import read_events
from outlast.core.run_dir import checkpoint_files
from outlast.errors import EXIT_REFUSED


def train(run_dir, function=str, **settings):
    model = torch.nn.Linear(1, 1)
    config = Settings(checkpoint=CheckpointSettings(**settings))
    with mock.patch.object(launch_context, "plan", RankPlan(config)), outlast.run(str(run_dir), model, steps=2) as run:
        for step in run:
            step.map(function, [2 - step])
            for _ in step:
                model(torch.ones(1)).sum().backward()


def test_an_error_in_an_item_writes_no_checkpoint(tmp_path):
    with pytest.raises(ZeroDivisionError):
        train(tmp_path, lambda item: 1 / item, enable=False)
    assert not checkpoint_files.checkpoint_steps(tmp_path)


def test_a_single_process_trains_a_finished_run_again(tmp_path):
    for _ in range(2):
        torch.manual_seed(0)
        train(tmp_path, enable=False)
    assert sum(event["kind"] == "commit" for event in read_events(tmp_path)) == 4


def test_the_limit_on_unsaved_steps_must_allow_for_the_default_interval(tmp_path, capsys):
    with pytest.raises(SystemExit) as raised:
        train(tmp_path, max_unsaved_steps=50)
    assert raised.value.code == EXIT_REFUSED and "is less than checkpoint.interval = 100" in "".join(
        capsys.readouterr()
    )
