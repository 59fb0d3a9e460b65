"""`outlast.hf.survive` with trackers, the Hub, sharded models, adapters and the documented examples."""

import re
import shutil
from pathlib import Path
from typing import Any

import pytest
from cases import in_full
from hf_trainer_jobs import SCRIPT, TrainerJobs

from outlast.errors import EXIT_REFUSED
from tests.system.hf.test_faults import digest, events, history, output_of
from tests.system.hf.test_faults import jobs as jobs


@pytest.mark.parametrize("case", ["sft", *in_full("streamed", "packed")])
def test_training_matches_the_plain_trainer(jobs: TrainerJobs, case: str) -> None:
    """Dropout and shuffling are off, because outlast draws different random numbers than the plain trainer."""
    wrapped, plain = (history(jobs.run_case(f"{case}-steady") / mode) for mode in ("alone", "plain"))
    assert len(wrapped) == len(plain) == 5
    for line, expected in zip(wrapped, plain, strict=True):
        assert line == pytest.approx(expected, rel=1e-4)


def test_an_unsupported_trainer_is_rejected_in_one_line(jobs: TrainerJobs) -> None:
    out = (jobs.run_case("renamed_method") / "alone/out.txt").read_text()
    assert (jobs.run_case("renamed_method") / "alone/code").read_text() == str(EXIT_REFUSED)
    assert "Traceback" not in out and "has no Trainer._maybe_log_save_evaluate" in out.splitlines()[-1]


def test_a_group_that_becomes_leader_after_the_last_step_can_finish(jobs: TrainerJobs) -> None:
    assert "the script ends after step 3" in output_of(jobs.run_case("late_leader") / "alone")


def test_experiment_trackers_and_the_hub_see_one_run(jobs: TrainerJobs) -> None:
    groups = jobs.run_case("reported-groups") / "groups"
    assert len([*(groups / "out/runs").iterdir()]) == 1, "TensorBoard"
    names = {run.name.rsplit("-", 1)[1] for run in (groups / "wandb").glob("offline-run-*")}
    assert len(names) == 1, "Weights & Biases"
    pushed = (jobs.run_case("pushed-groups") / "groups/pushed.txt").read_text().splitlines()
    assert pushed == ["Training in progress, step 12", "Training in progress, step 24", "Model save"]


def weights(run: Path, subdir: str = "final") -> dict[str, Any]:
    """Return the weights of a model that a trainer has saved."""
    from safetensors.torch import load_file

    return load_file(run / subdir / "model.safetensors")


def test_a_sharded_model_is_saved_like_an_unsharded_one(jobs: TrainerJobs) -> None:
    alone, groups = jobs.run_case("sharded-ranks") / "alone", jobs.run_case("sharded-ranks") / "groups"
    assert (groups / "out/checkpoint-12/pytorch_model_fsdp.bin").exists(), "as transformers does with fsdp"
    for subdir in ("final", "out/checkpoint-12"):
        sharded = weights(groups, subdir)
        assert all(weight.equal(sharded[name]) for name, weight in weights(alone, subdir).items())


def test_a_sharded_model_trains_on_leftover_batches_like_an_unsharded_one(jobs: TrainerJobs) -> None:
    """Dropout is off, because the leftover batches belong to other microbatches there."""
    directory = jobs.run_case("sharded_stream-ranks-even")
    alone, groups = directory / "alone", directory / "groups"
    assert "2 groups, 2 restarts" in output_of(groups)
    for line, expected in zip(history(groups), history(alone), strict=True):
        assert line == pytest.approx(expected, rel=1e-4)


def test_a_sharded_transformers_checkpoint_can_be_resumed(jobs: TrainerJobs, tmp_path: Path) -> None:
    for mode, start in (("alone", []), ("groups", ["-m", "outlast.torchrun", "--nproc-per-node=2"])):
        subdir = "out/checkpoint-12"
        shutil.copytree(jobs.run_case("sharded-ranks") / mode / subdir, tmp_path / mode / subdir)
        assert jobs.run(tmp_path / mode, *start, SCRIPT, "sharded") == 0, (tmp_path / mode / "out.txt").read_text()
    sharded = weights(tmp_path / "groups")
    assert all(weight.equal(sharded[name]) for name, weight in weights(tmp_path / "alone").items())


def test_only_the_adapter_is_transferred_and_checkpointed(jobs: TrainerJobs) -> None:
    from safetensors import safe_open

    groups = jobs.run_case("sft-lora") / "groups"
    model = 4 * 434_000  # bytes
    started = events(groups, "start")[0]["parameters"]
    assert 8 * started < 0.02 * model, "a step sends 8 bytes per parameter"
    assert all(heal["bytes"] < 0.02 * model for heal in events(groups, "heal"))
    saved = [file.stat().st_size for file in (groups / "run").rglob("*.safetensors")]
    assert saved and max(saved) < 0.02 * model
    with safe_open(groups / "final/adapter_model.safetensors", "pt") as adapter:
        assert all("lora_" in name for name in adapter.keys())  # noqa: SIM118 - it isn't a dict


def test_the_finetuning_example_survives_a_kill_and_answers_questions(jobs: TrainerJobs) -> None:
    alone, groups = jobs.run_case("answers") / "alone", jobs.run_case("answers") / "groups"
    output_of(alone)
    assert "2 groups, 1 restart" in output_of(groups)
    assert digest(groups) == digest(alone)
    assert len(re.findall(r"^(?:\[g\d\] )?[A-Z][\w ]+\? ", output_of(groups), re.MULTILINE)) == 3


def test_the_documented_accelerate_loop_survives_a_kill(jobs: TrainerJobs) -> None:
    alone, groups = jobs.run_case("accelerate-ranks") / "alone", jobs.run_case("accelerate-ranks") / "groups"
    output_of(alone)
    assert "2 groups, 1 restart" in output_of(groups)
    assert digest(groups) == digest(alone), "even with two ranks per group"
