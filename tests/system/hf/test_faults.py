"""`outlast.hf.survive`: transformers and TRL trainers produce the same weights and logs whichever group is killed."""

import json
from pathlib import Path
from typing import Any

import pytest
from cases import in_full, in_release
from hf_trainer_jobs import HELD_STEPS, TrainerJobs

from outlast.core.run_dir import checkpoint_files

MORE_CASES = (
    *("causal-ranks", "masked", "t5", "classified", "vision", "by_epochs", "reported", "pushed"),
    *("sft", "dpo", "dpo-lora", "reward", "grpo", "streamed", "streamed-ranks", "packed"),
)
"""Cases of `hf_trainer.py`. With the suffix `-ranks`, each group has two ranks."""


@pytest.fixture(scope="module")
def jobs() -> TrainerJobs:
    """Return the runner of the cases, whose results all modules and all of xdist's workers share."""
    return TrainerJobs()


def output_of(run: Path) -> str:
    """Assert that a run succeeded, and return its output."""
    out = (run / "out.txt").read_text()
    assert (run / "code").read_text() == "0", out
    return out


def digest(run: Path) -> str:
    """Return the final digest of a finished run, with or without groups."""
    subdirs = ("run", "out/_outlast", "runs/accelerate_loop")
    done = next(filter(None, (checkpoint_files.done_marker(run / subdir) for subdir in subdirs)))
    return done["digest"]


def history(run: Path) -> list[dict[str, Any]]:
    """Return the trainer's log history, without timings."""
    return json.loads((run / "history.json").read_text())


def events(run: Path, kind: str) -> list[dict[str, Any]]:
    """Return the groups' events of one kind."""
    lines = [line for log in (run / "run/events").glob("g*.jsonl") for line in log.read_text().splitlines()]
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


@pytest.mark.parametrize("case", ["causal", *in_release("sharded-ranks", "sft-lora"), *in_full(*MORE_CASES)])
@pytest.mark.essential
def test_killed_groups_match_the_weights_and_log_of_one_process(jobs: TrainerJobs, case: str) -> None:
    alone, groups = jobs.run_case(case) / "alone", jobs.run_case(case) / "groups"
    output_of(alone)
    assert "2 groups, 2 restarts" in output_of(groups), "both killed groups restarted"
    healed = {event["group"] for event in events(groups, "heal")}
    was_last_holder = "[g0] no live group or checkpoint here" in output_of(groups)  # g1 may still have been catching up
    # A case may have a checkpoint of the very step at which it waits, and a group that loads that one needs no heal.
    loads = (event for event in events(groups, "checkpoint") if event["action"] == "load")
    returned = healed | {event["group"] for event in loads if event["step"] in HELD_STEPS}
    assert healed and (returned == {0, 1} or (was_last_holder and returned == {1}))
    assert digest(groups) == digest(alone)
    assert history(groups) == history(alone)
    assert output_of(groups).count("the script ends after step") == 1, "only the leader prints"
