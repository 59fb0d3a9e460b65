"""The conventional and the original names of `outlast.run`'s arguments and properties are equivalent."""

import logging

import pytest
import torch

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.config.settings import CheckpointSettings, Settings
from outlast.config.sources.precedence import Origin
from outlast.core.run_dir import checkpoint_files


def train(run_dir, torch_seed=0, **arguments):
    torch.manual_seed(torch_seed)
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with outlast.run(str(run_dir), model, optimizer, steps=3, **arguments) as run:
        for step in run:
            for unit in step:
                unit.backward(model(torch.randn(2)).square().sum())
            optimizer.step()
            with run.without_waiting():
                assert run.is_leader is run.is_leader_group is True
            assert step.grad_norm > 0
    return checkpoint_files.done_marker(run_dir)


def test_checkpoints_are_written_at_the_interval_and_at_the_end(tmp_path):
    assert train(tmp_path, microbatches=3, checkpoint_every=2)["step"] == 3
    assert sorted(checkpoint_files.checkpoint_steps(tmp_path)) == [2, 3]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"checkpoint_every": 0}, "expected at least 1"),
        ({"recheck": 2}, "a fraction from 0 to 1"),
        ({"microbatches": 10**9}, "expected at most 1,000,000"),
    ],
)
def test_bad_arguments_get_one_line(tmp_path, capsys, arguments, message):
    with pytest.raises(SystemExit) as exit_info:
        train(tmp_path, **arguments)
    assert exit_info.value.code == 2 and message in capsys.readouterr().err


def test_a_loop_that_picks_its_data_by_the_step_cannot_change_its_microbatches(tmp_path, capsys):
    train(tmp_path, microbatches=2)
    with pytest.raises(SystemExit):
        train(tmp_path, microbatches=3, allow_change=["microbatches"])
    assert "another batch would skip or repeat samples" in capsys.readouterr().err


def test_the_launchers_checkpoint_interval_is_the_default(tmp_path, capsys, monkeypatch):
    config = Settings(checkpoint=CheckpointSettings(interval=2))
    monkeypatch.setattr(
        launch_context, "plan", RankPlan(config, "launched", origins={"checkpoint.interval": Origin.FLAG})
    )
    for name, arguments in (("flag", {}), ("argument", {"checkpoint_every": 50})):
        monkeypatch.setattr(launch_context, "has_begun", False)
        train(tmp_path / name, **arguments)
    assert [sorted(checkpoint_files.checkpoint_steps(tmp_path / n)) for n in ("flag", "argument")] == [[2, 3], [3]]
    assert capsys.readouterr().out.count("overrides --checkpoint.interval=2") == 1


def test_diagnostics_go_through_the_outlast_logger(tmp_path, capsys, caplog, monkeypatch):
    train(tmp_path)
    monkeypatch.setattr(logging.getLogger("outlast"), "handlers", [caplog.handler])
    train(tmp_path, check_data=False)  # the data check would recompute step 1 as a non-leader
    assert "resumed from step 3" in caplog.text and "resumed" not in capsys.readouterr().out


def test_the_seed_is_that_of_torch_unless_one_is_given(tmp_path):
    def digest(name, **arguments):
        return train(tmp_path / name, torch_seed=7, check_data=False, **arguments)["digest"]

    assert digest("default") == digest("same", seed=7) != digest("other", seed=0)
    assert digest("other") == digest("other", seed=0), "a stored run keeps its seed"


def test_allow_change_takes_one_name_and_an_evaluation_takes_microbatches(tmp_path):
    for steps in (1, 2):
        torch.manual_seed(0)
        model = torch.nn.Linear(1, 1)
        with outlast.run(tmp_path, model, steps=steps, allow_change="steps") as run:
            for step in run:
                for _ in step:
                    model(torch.ones(1)).sum().backward()
                evaluations = run.evaluation(3), run.evaluation(microbatches=3)
                for evaluation in evaluations:
                    for microbatch in evaluation:
                        microbatch.count(float(microbatch.number), 1)
        assert run.step == steps and [evaluation.loss for evaluation in evaluations] == [1.0] * 2
