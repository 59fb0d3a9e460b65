"""Groups may disagree on when a trainer logs, evaluates or saves, and the leader's decisions count."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from forked import FRAMEWORKS, OUTLAST
from holds import Hold, hold_env
from paths import PROGRAMS_DIR

SCRIPT = PROGRAMS_DIR / "timed_decisions.py"


def launch(directory: Path, flags: list[str], *arguments: str) -> tuple[int, str]:
    """Launch two groups that both make the first and the last steps. Return the exit code and the output."""
    words = [*OUTLAST, "launch", SCRIPT, "--groups=2", "--run-dir=run", "--page=off", *flags, "--", *arguments]
    holds = Hold(0, groups=2), Hold(9, groups=2, deaths=int("kill" in arguments))
    return FRAMEWORKS.run(directory, words, **hold_env(*holds))


def result_of(directory: Path) -> dict[str, Any]:
    return json.loads((directory / "result.json").read_text())


@pytest.mark.parametrize(
    "framework, ranks, habits",
    [
        ("transformers", 1, ()),
        ("transformers", 1, ("kill",)),
        ("transformers", 2, ("kill",)),
        ("lightning", 1, ("kill",)),
    ],
)
def test_the_results_are_those_of_the_main_process(
    tmp_path: Path, framework: str, ranks: int, habits: tuple[str, ...]
) -> None:
    flags = [f"--data-parallel={ranks}", f"--ranks-per-group={ranks}"]
    one_group = [*OUTLAST, "launch", SCRIPT, "--data-parallel=2", "--groups=1", "--page=off", "--", framework]
    code, output = FRAMEWORKS.run(tmp_path / "alone", [SCRIPT, framework, "plain"] if ranks == 1 else one_group)
    assert code == 0, output
    code, output = launch(tmp_path / "groups", flags, framework, *habits)
    assert code == 0 and not re.search("diverged|warning:|Traceback", output), output
    assert (tmp_path / "groups/killed").exists() == ("kill" in habits)
    assert result_of(tmp_path / "groups") == result_of(tmp_path / "alone")


def test_a_decision_that_changes_the_weights_is_a_divergence(tmp_path: Path) -> None:
    code, output = launch(tmp_path, ["--data-parallel=1"], "transformers", "diverge")
    assert code != 0 and "the groups diverged" in output, output
