"""Validation: its loss is independent of the live groups, it doesn't affect training, and it writes text samples."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tiny_runs import events_of, tiny_config, tiny_trainer, trained

from outlast.errors import UserError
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


def test_prompts_are_continued_into_a_file(run: Trainer) -> None:
    text = (run.run_dir / "samples.md").read_text()
    assert [line for line in text.splitlines() if line.startswith("## ")] == ["## Step 4", "## Step 6"]
    assert text.count("\nthe quick") == text.count("\nnine owls") == 2


def test_a_resumed_run_restores_the_validation_losses_of_its_checkpoints(run: Trainer, tmp_path: Path) -> None:
    resumed = trained(run.config)
    found = losses(events_of(run.config, "validation"))
    assert [*resumed.evaluator.losses] == [*run.evaluator.losses] == [(4, found[4]), (6, found[6])]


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
