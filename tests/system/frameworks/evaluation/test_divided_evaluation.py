"""Groups divide a framework's evaluation: each batch is read and computed once, and the metrics are the framework's."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from evaluating import BATCH_SIZE, NUM_BATCHES, NUM_EVALUATIONS, NUM_SAMPLES, Net, Samples, notes
from forked import FRAMEWORKS, outlast
from holds import Hold, hold_env
from paths import PROGRAMS_DIR
from transformers import Trainer, TrainingArguments

from outlast.hf import survive


def launch(
    directory: Path,
    *args: str,
    groups: int,
    ranks: int = 1,
    program: str = "evaluating.py",
    options: Sequence[str] = (),
    **env: str,
) -> tuple[list[dict[str, Any]], str]:
    """Run a program that begins once all groups are there. Return its results, and what it has printed."""
    directory.mkdir(exist_ok=True)
    flags = [f"--groups={groups}", f"--ranks-per-group={ranks}", "--data-parallel=2", "--run-dir=run", "--page=off"]
    flags += options
    env = {"WORKERS": str(groups * ranks), **hold_env(Hold(0, groups)), **env}
    done = outlast("launch", PROGRAMS_DIR / program, *flags, "--", *args, cwd=directory, server=FRAMEWORKS, **env)
    (directory / "output").write_text(output := done.stdout + done.stderr)
    assert done.returncode == 0, output
    return json.loads((directory / "results.json").read_text()), output


def assert_equals_framework(results: list[dict[str, Any]]) -> None:
    """Compare the last evaluation during training with the framework's own, except for what is random."""
    *_, before, divided, plain = ({k: v for k, v in each.items() if "random" not in k} for each in results)
    assert divided == plain and divided != before


def evaluated(directory: Path, name: str, evaluation: int) -> list[int]:
    """Return the indices of the batches that any process has computed in an evaluation."""
    return sorted(int(index) for index, _ in notes("batch", name, evaluation, directory=directory))


def assert_divided(directory: Path, *names: str, ranks_per_batch: int = 1) -> None:
    """Check that one worker has computed each batch of some datasets in the last evaluation during training."""
    for name in names:
        assert evaluated(directory, name, NUM_EVALUATIONS) == sorted([*range(NUM_BATCHES)] * ranks_per_batch), name


@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_each_batch_is_read_and_computed_once(framework: str, tmp_path: Path) -> None:
    results, output = launch(tmp_path, framework, "plain,owners" + ",history" * (framework == "lightning"), groups=2)
    assert_equals_framework(results)
    assert "every group evaluates" not in output and "warning:" not in output
    once = [*range(NUM_BATCHES)]
    assert evaluated(tmp_path, "plain", 1) == [0, *once], "each process tries the first batch of its first evaluation"
    assert evaluated(tmp_path, "plain", 2) == once
    assert_divided(tmp_path, "plain", "owners")
    if framework == "lightning":  # a new maximum makes the records after it invalid, but the last ones are used
        assert evaluated(tmp_path, "history", NUM_EVALUATIONS).count(NUM_BATCHES - 1) == 3
    assert len(notes("read", "plain", directory=tmp_path)) == (NUM_EVALUATIONS + 1) * NUM_SAMPLES + BATCH_SIZE


def test_each_batch_has_its_own_seed_also_after_a_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def count_seeds(steps: int) -> int:
        torch.manual_seed(0)
        options: dict[str, Any] = {"report_to": "none", "use_cpu": True, "dataloader_pin_memory": False}
        trainer = Trainer(
            Net(),
            TrainingArguments("out", max_steps=steps, eval_strategy="steps", eval_steps=1, **options),
            train_dataset=Samples("train"),
            eval_dataset=Samples("plain", 24),
            preprocess_logits_for_metrics=lambda logits, _: torch.full([len(logits)], torch.initial_seed() // 2),
            compute_metrics=lambda p: {"seeds": len({*p.predictions})},
        )
        survive(trainer).train(resume_from_checkpoint=steps > 1)
        return trainer.state.log_history[-2]["eval_seeds"]

    assert [count_seeds(1), count_seeds(2)] == [3, 3]
