"""Generated programs on two semi-synchronous groups compute what the papers' algorithm does in plain PyTorch.

The oracle is told which microbatches each round had, and how many of them each update covered.
"""

from pathlib import Path

import generated_rounds
import pytest
import torch
from cases import by_check
from forked import outlast
from generated_rounds import GROUPS, Program, draw
from plain_diloco import PlainDiLoCo

from outlast.audit import audit
from outlast.core.events import read_events


def assert_same_weights(file: Path, expected: dict[str, torch.Tensor], program: Program) -> None:
    """Compare floats up to the rounding of the model's lowest precision, and everything else exactly."""
    tolerance = 2e-2 if "bfloat16" in program.dtypes else 1e-5
    for name, t in torch.load(file).items():
        allowed = tolerance if t.is_floating_point() or t.is_complex() else 0
        torch.testing.assert_close(t, expected[name], rtol=allowed, atol=allowed, msg=f"{file.name}: {name}".__add__)


@pytest.mark.parametrize("seed", range(by_check(1, release=4, full=60)))
def test_a_generated_program_matches_the_plain_algorithm(tmp_path: Path, seed: int) -> None:
    program = draw(seed)
    command = "launch", generated_rounds.__file__, "--run-dir=run", "--page=off", *program.flags(), "--", str(seed)
    done = outlast(*command, cwd=tmp_path)
    if program.stop and done.returncode == 143:
        done = outlast(*command, cwd=tmp_path)
    output = f"{program}\n{done.stdout}{done.stderr}"
    assert done.returncode == 0 and "excluded" not in output, output
    events = read_events(tmp_path / "run")
    report = audit(events)
    assert report.finished and not report.broken and not report.twice_committed and report.rounds, output
    assert any(e["kind"] == "checkpoint" and e["action"] == "load" for e in events) == bool(program.stop), output

    plain, members, num_trained, after_step = PlainDiLoCo(program), None, 0, {}
    for commit in report.rounds.history:
        previous, members = members, sorted(commit.by)
        if previous not in (None, members):
            plain.resume()
        microbatches = [sorted(commit.by[name]) for name in members]
        plain.round(commit.fragment, microbatches, [commit.weights[name] for name in members])
        num_trained += sum(map(len, microbatches))
        after_step.setdefault(num_trained / (program.microbatches * GROUPS), plain.state_dict())
    after_step[program.steps] = plain.state_dict()  # the last step also waits for the remaining fragments
    assert set(plain.num_learned) == {program.steps * program.microbatches * GROUPS}, "a fragment has lost updates"

    for group in range(GROUPS):
        assert_same_weights(tmp_path / f"final-{group}.pt", plain.state_dict(), program)
    for file in tmp_path.glob("evaluated-*"):
        step = int(file.name.split("-")[1])
        if step in after_step:  # a round ends with it
            assert_same_weights(file, after_step[step], program)
    assert (tmp_path / f"evaluated-{program.steps}-1.pt").exists() == program.evaluates
