"""A `frozendict`, which is no subclass of `dict`, is tracked like the other collections."""

import re
import sys
from pathlib import Path

import pytest
from tracked_scripts import train, train_until

pytestmark = pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15: run scripts/newest")

CASES = {
    "one whose values change in place": {
        "setup": "logs = frozendict(steps=[], total=torch.zeros(1))",
        "microbatch": "loss = loss * (1 + len(logs['steps']))",
        "update": "logs['steps'].append(int(step)); logs['total'].add_(1)",
        "result": "logs",
    },
    "one that is replaced, and those in a list": {
        "setup": "best, history = frozendict(step=0), []",
        "microbatch": "loss = loss * (1 + best['step'])",
        "update": "best |= {'step': int(step), 'seen': [int(step)]}; history.append(best)",
        "result": "best, history, history[-1] is best",
    },
}


@pytest.mark.parametrize("name", CASES)
def test_a_resume_restores_it(tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str) -> None:
    expected = train(tmp_path / "undisturbed", CASES[name])
    train_until(tmp_path / "resumed", CASES[name], 6)
    assert train(tmp_path / "resumed", CASES[name]) == expected
    assert not re.findall(r"warning: .* has changed.*", capsys.readouterr().out)
