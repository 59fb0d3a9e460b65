"""`outlast.hf.survive`: transformers and TRL trainers produce the same weights and logs whichever group is killed."""

import json
import subprocess
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from cases import by_check
from paths import SUPPORT

from outlast.state.storage import checkpoint_files

TOGETHER = ("sharded-ranks", "sft-lora", "answers", "accelerate-ranks", "sft-steady", "late_leader", "renamed_method")
MORE = (
    *("causal-ranks", "masked", "t5", "classified", "vision", "by_epochs", "reported", "pushed"),
    *("sft", "dpo", "dpo-lora", "reward", "grpo", "streamed", "streamed-ranks", "packed"),
)
"""Cases of `hf_trainer.py`. With the suffix `-ranks`, each group has two ranks."""

Run = Callable[[str], Path]


@pytest.fixture(scope="module")
def run_case(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Return a function that runs a case once and returns its directory; see `hf_trainer_jobs.py`."""
    directory = tmp_path_factory.mktemp("hf")
    jobs = SUPPORT / "hf_trainer_jobs.py"

    @cache
    def run(cases: tuple[str, ...]) -> None:
        command = [sys.executable, str(jobs), str(directory), *cases]
        done = subprocess.run(command, capture_output=True, text=True, timeout=500)
        assert done.returncode == 0, done.stderr

    def get(case: str) -> Path:
        run(TOGETHER if case in TOGETHER else (case,))
        return directory / case

    return get


def output_of(run: Path) -> str:
    """Assert that a run succeeded, and return its output."""
    out = (run / "out.txt").read_text()
    assert (run / "code").read_text() == "0", out
    return out


def digest(run: Path) -> str:
    """Return the final digest of a finished run, with or without groups."""
    subdirs = ("run", "out/_outlast", "runs/finetune/_outlast", "runs/mine")
    done = next(filter(None, (checkpoint_files.done_marker(run / subdir) for subdir in subdirs)))
    return done["digest"]


def history(run: Path) -> list[dict[str, Any]]:
    """Return the trainer's log history, without timings."""
    return json.loads((run / "history.json").read_text())


def events(run: Path, kind: str) -> list[dict[str, Any]]:
    """Return the groups' events of one kind."""
    lines = [line for log in (run / "run/events").glob("g*.jsonl") for line in log.read_text().splitlines()]
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


@pytest.mark.parametrize(
    "case",
    by_check(
        ["causal"], release=["causal", "sharded-ranks", "sft-lora"], full=["causal", "sharded-ranks", "sft-lora", *MORE]
    ),
)
def test_killed_groups_match_the_weights_and_log_of_one_process(run_case: Run, case: str) -> None:
    alone, groups = run_case(case) / "alone", run_case(case) / "groups"
    output_of(alone)
    assert "2 groups, 2 restarts" in output_of(groups), "both killed groups restarted"
    assert {event["group"] for event in events(groups, "heal")} == {0, 1}
    assert digest(groups) == digest(alone)
    assert history(groups) == history(alone)
    assert output_of(groups).count("the script ends after step") == 1, "only the leader prints"
