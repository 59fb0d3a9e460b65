"""Validation: its loss is independent of the live groups, it doesn't affect training, and it writes text samples."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_full
from runs import Train, TrainerLaunch, end_all
from tiny_runs import digests_of, events_of, tiny_config, trained

from outlast.core.events import from_ranges, read_events
from outlast.trainer import Trainer
from tests.unit.trainer.test_evaluation import VALIDATION, losses
from tests.unit.trainer.test_evaluation import run as run


def test_validation_does_not_affect_training(run: Trainer, tmp_path: Path) -> None:
    """With another interval and no prompts, the weights are the same after each step."""
    other = tiny_config(tmp_path, validation=VALIDATION | {"interval": 1})
    trained(other)
    assert digests_of(other) == digests_of(run.config)
    every_step = losses(events_of(other, "validation"))
    assert {step: every_step[step] for step in (0, 4, 6)} == losses(events_of(run.config, "validation"))


def test_a_compiled_model_sees_one_shape(run: Trainer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a half-full microbatch nor a prompt may compile another graph, which training could then reuse."""
    shapes = set[tuple[int, ...]]()

    def backend(graph: torch.fx.GraphModule, inputs: list[Any]) -> Any:
        shapes.update(
            tuple(x.shape) for x in inputs if isinstance(x, torch.Tensor) and x.dim() == 3 and x.shape[-1] > 2
        )
        return graph.forward

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    other = tiny_config(tmp_path, validation=VALIDATION | {"prompts": ("nine",)}, compile={"enable": True})
    trainer = trained(other)
    assert shapes == {(2, other.training.seq_len, trainer.model.args.dim)}
    assert losses(events_of(other, "validation")) == pytest.approx(
        losses(events_of(run.config, "validation")), abs=1e-5
    )


@pytest.mark.parametrize(("accumulation", "ranks"), [("exact", 1), *in_full(("float", 2))])
def test_groups_share_the_work_and_a_kill_changes_nothing(tmp_path: Path, accumulation: str, ranks: int) -> None:
    settings = {
        "training__steps": 8,
        "training__global_batch_size": 6 * ranks,
        "training__accumulation": accumulation,
        "validation__enable": "true",
        "validation__interval": 4,
        "validation__samples": 8 * ranks - 1,
    }
    plain = Train(tmp_path / "plain", ranks, **settings)
    assert plain.end() == 0, plain.output()
    min_two_groups: dict[str, Any] = {"fault_tolerance__min_replica_size": 2}  # a busy machine may start one much later
    launch = TrainerLaunch(
        tmp_path / "groups", 4 - ranks, "kill g1 at step 4", ranks=ranks, **min_two_groups, **settings
    )
    try:
        assert launch.end() == 0, launch.output()
    finally:
        end_all()
    replicated, single = losses(launch.events()), losses(read_events(tmp_path / "plain"))
    assert replicated.keys() == single.keys() == {0, 4, 8}
    if accumulation == "exact":
        assert replicated == single
    else:
        assert list(replicated.values()) == pytest.approx(list(single.values()), rel=1e-3)
    shared = {e["group"] for e in launch.events("plan") if any(u >= 6 for u in from_ranges(e["units"]))}
    assert len(shared) > 1


def test_a_group_with_other_validation_settings_is_rejected(tmp_path: Path) -> None:
    launch = TrainerLaunch(tmp_path / "run", 1, training__steps=10_000, validation__enable="true")
    try:
        launch.wait_step(1)
        job = launch.job()
        settings = {"fault_tolerance__lighthouse": job["lighthouse"], "fault_tolerance__min_replica_size": 2}
        settings |= {"validation__enable": "true", "validation__interval": 7, "training__steps": 10_000}
        mismatched = Train(
            tmp_path / "other",
            env={"OUTLAST_TOKEN": job["token"]},
            fault_tolerance__enable="true",
            fault_tolerance__replica_id=5,
            **settings,
        )
        assert "[validation]" in mismatched.refusal()
    finally:
        end_all()
