"""`outlast.hf.survive`: transformers and TRL trainers produce the same weights and logs whichever group is killed."""

import os
import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from forked import Forked
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_REFUSED
from tests.system.hf.test_faults import Run, digest, events, history, output_of
from tests.system.hf.test_faults import run_case as run_case


@pytest.mark.parametrize("case", ["sft", *in_full("streamed", "packed")])
def test_training_matches_the_plain_trainer(run_case: Run, case: str) -> None:
    """Dropout and shuffling are off, because outlast draws different random numbers than the plain trainer."""
    wrapped, plain = (history(run_case(f"{case}-steady") / mode) for mode in ("alone", "plain"))
    assert len(wrapped) == len(plain) == 5
    for line, expected in zip(wrapped, plain, strict=True):
        assert line == pytest.approx(expected, rel=1e-4)


def test_an_unsupported_trainer_is_rejected_in_one_line(run_case: Run) -> None:
    out = (run_case("renamed_method") / "alone/out.txt").read_text()
    assert (run_case("renamed_method") / "alone/code").read_text() == str(EXIT_REFUSED)
    assert "Traceback" not in out and "has no Trainer._maybe_log_save_evaluate" in out.splitlines()[-1]


def test_a_group_that_becomes_leader_after_the_last_step_can_finish(run_case: Run) -> None:
    assert "the script ends after step 3" in output_of(run_case("late_leader") / "alone")


def test_experiment_trackers_and_the_hub_see_one_run(run_case: Run) -> None:
    groups = run_case("reported") / "groups"
    assert len([*(groups / "out/runs").iterdir()]) == 1, "TensorBoard"
    names = {run.name.rsplit("-", 1)[1] for run in (groups / "wandb").glob("offline-run-*")}
    assert len(names) == 1, "Weights & Biases"
    pushed = (run_case("pushed") / "groups/pushed.txt").read_text().splitlines()
    assert pushed == ["Training in progress, step 12", "Training in progress, step 24", "Model save"]


def weights(run: Path, subdir: str = "final") -> dict[str, Any]:
    """Return the weights of a model that a trainer has saved."""
    from safetensors.torch import load_file

    return load_file(run / subdir / "model.safetensors")


def test_a_sharded_model_is_saved_like_an_unsharded_one(run_case: Run) -> None:
    alone, groups = run_case("sharded-ranks") / "alone", run_case("sharded-ranks") / "groups"
    assert (groups / "out/checkpoint-12/pytorch_model_fsdp.bin").exists(), "as transformers does with fsdp"
    for subdir in ("final", "out/checkpoint-12"):
        sharded = weights(groups, subdir)
        assert all(weight.equal(sharded[name]) for name, weight in weights(alone, subdir).items())


def test_a_sharded_model_trains_on_leftover_batches_like_an_unsharded_one(run_case: Run) -> None:
    """Dropout is off, because the leftover batches belong to other microbatches there."""
    alone, groups = run_case("sharded_stream-ranks-even") / "alone", run_case("sharded_stream-ranks-even") / "groups"
    assert "2 groups, 2 restarts" in output_of(groups)
    for line, expected in zip(history(groups), history(alone), strict=True):
        assert line == pytest.approx(expected, rel=1e-4)


def test_a_sharded_transformers_checkpoint_can_be_resumed(run_case: Run, tmp_path: Path) -> None:
    script = str(PROGRAMS_DIR / "hf_trainer.py")
    for mode, start in (("alone", []), ("groups", ["-m", "outlast.torchrun", "--nproc-per-node=2"])):
        subdir = "out/checkpoint-12"
        shutil.copytree(run_case("sharded-ranks") / mode / subdir, tmp_path / mode / subdir)
        run = Forked([*start, script, "sharded"], tmp_path / f"{mode}.txt", None, os.environ, tmp_path / mode)
        assert run.wait(120.0) == 0, (tmp_path / f"{mode}.txt").read_text()
    sharded = weights(tmp_path / "groups")
    assert all(weight.equal(sharded[name]) for name, weight in weights(tmp_path / "alone").items())


def test_only_the_adapter_is_transferred_and_checkpointed(run_case: Run) -> None:
    from safetensors import safe_open

    groups = run_case("sft-lora") / "groups"
    model = 4 * 434_000  # bytes
    started = events(groups, "start")[0]["parameters"]
    assert 8 * started < 0.02 * model, "a step sends 8 bytes per parameter"
    assert all(heal["bytes"] < 0.02 * model for heal in events(groups, "heal"))
    saved = [file.stat().st_size for file in (groups / "run").rglob("*.safetensors")]
    assert saved and max(saved) < 0.02 * model
    with safe_open(groups / "final/adapter_model.safetensors", "pt") as adapter:
        assert all("lora_" in name for name in adapter.keys())  # noqa: SIM118 - it isn't a dict


def test_the_finetuning_example_survives_a_kill_and_answers_questions(run_case: Run) -> None:
    alone, groups = run_case("answers") / "alone", run_case("answers") / "groups"
    output_of(alone)
    assert "2 groups, 1 restart" in output_of(groups)
    assert digest(groups) == digest(alone)
    assert len(re.findall(r"^(?:\[g\d\] )?[A-Z][\w ]+\? ", output_of(groups), re.MULTILINE)) == 3


def test_the_documented_accelerate_loop_survives_a_kill(run_case: Run) -> None:
    alone, groups = run_case("accelerate-ranks") / "alone", run_case("accelerate-ranks") / "groups"
    output_of(alone)
    assert "2 groups, 1 restart" in output_of(groups)
    assert digest(groups) == digest(alone), "even with two ranks per group"
