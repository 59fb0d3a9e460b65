"""Validation: its loss is independent of the live groups, it doesn't affect training, and it writes text samples."""

import math
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from runs import Launch, Train, end_all
from tiny_runs import digests_of, events_of, tiny_config, tiny_trainer, trained

from outlast.errors import UserError
from outlast.events import from_ranges, read_events
from outlast.trainer import Trainer

VALIDATION: dict[str, Any] = {"enable": True, "interval": 4, "samples": 7}


def losses(events: list[dict[str, Any]]) -> dict[int, float]:
    """Return the validation loss by step, asserting that all groups report exactly the same value."""
    out: dict[int, float] = {}
    for e in events:
        if e["kind"] == "validation":
            assert out.setdefault(e["step"], e["loss"]) == e["loss"], e
    return out


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Trainer:
    prompts = ("the quick", "nine owls")
    config = tiny_config(
        tmp_path_factory.mktemp("run"),
        validation=VALIDATION | {"prompts": prompts, "prompt_tokens": 5},
        metrics={"enable_tensorboard": True},
    )
    return trained(config)


def test_the_loss_is_the_token_mean_over_the_set(run: Trainer) -> None:
    """With 7 sequences in microbatches of 2, the last microbatch is half full."""
    found = losses(events_of(run.config, "validation"))
    assert list(found) == [0, 4, 6], "the initial weights, every 4 steps, the last"
    batch = torch.from_numpy(np.stack(list(run.validation_samples)))
    assert len(batch) == 7
    with torch.no_grad():
        logits = run.model(batch[:, :-1]).double()
    mean = torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten()).item()
    assert found[6] == pytest.approx(mean, abs=1e-6)
    assert found[6] < found[4] < found[0] == pytest.approx(math.log(320), abs=0.1)


@pytest.mark.full
def test_validation_does_not_affect_training(run: Trainer, tmp_path: Path) -> None:
    """With another interval and no prompts, the weights are the same after each step."""
    other = tiny_config(tmp_path, validation=VALIDATION | {"interval": 1})
    trained(other)
    assert digests_of(other) == digests_of(run.config)
    every_step = losses(events_of(other, "validation"))
    assert {step: every_step[step] for step in (0, 4, 6)} == losses(events_of(run.config, "validation"))


@pytest.mark.full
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


def test_prompts_are_continued_into_a_file(run: Trainer) -> None:
    text = (run.run_dir / "samples.md").read_text()
    assert [line for line in text.splitlines() if line.startswith("## ")] == ["## Step 4", "## Step 6"]
    assert text.count("\nthe quick") == text.count("\nnine owls") == 2


def test_a_resumed_run_restores_the_validation_losses_of_its_checkpoints(run: Trainer, tmp_path: Path) -> None:
    resumed = trained(run.config)
    found = losses(events_of(run.config, "validation"))
    assert [*resumed.evaluator.losses] == [*run.evaluator.losses] == [(4, found[4]), (6, found[6])]


@pytest.mark.full
@pytest.mark.parametrize(("accumulation", "ranks"), [("exact", 1), ("float", 2)])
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
    launch = Launch(tmp_path / "groups", 4 - ranks, "kill g1 at step 4", ranks=ranks, **min_two_groups, **settings)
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


@pytest.mark.full
def test_a_group_with_other_validation_settings_is_rejected(tmp_path: Path) -> None:
    launch = Launch(tmp_path / "run", 1, training__steps=10_000, validation__enable="true")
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


def test_an_empty_prompt_is_rejected_before_training(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="prompt"):
        trained(tiny_config(tmp_path, validation=VALIDATION | {"prompts": ("",)}))
    assert not events_of(tiny_config(tmp_path), "commit")


def test_settings_of_a_disabled_validation_cause_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    outputs = []
    for name, settings in [("given", {"samples": 999_999_999}), ("none", {})]:
        tiny_trainer(tiny_config(tmp_path / name, validation=settings))
        outputs.append(capsys.readouterr().out)
    assert (
        "[validation] sets samples = 999999999, which has no effect: validation.enable is false; set it" in outputs[0]
    )
    assert "[validation]" not in outputs[1]
