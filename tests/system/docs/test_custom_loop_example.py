"""Tests of examples/own_loop, its diff in docs/guides/recipes.md, and the README's first example."""

import os
import re
from difflib import SequenceMatcher
from pathlib import Path

from forked import Forked
from manual import page_text
from paths import ROOT
from readme import converted_loop

from outlast.core.run_dir import checkpoint_files

PLAIN, SURVIVES = (ROOT / "examples" / "own_loop" / name for name in ("plain.py", "survives.py"))
STEPS = "4"
PREAMBLE = """\
import torch
import torch.nn.functional as F

torch.manual_seed(0)
model = torch.nn.Embedding(5, 5)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer)
loader = list(torch.randint(5, (2, 2, 4)))
"""
"""Defines the names that the README's example assumes."""


def run(script: Path, cwd: Path) -> str:
    """Run `python SCRIPT 4` in a directory and return its output."""
    out = cwd / "out.txt"
    code = Forked([str(script), STEPS], out, None, os.environ, cwd).wait(120.0)
    assert code == 0, out.read_text()
    return out.read_text()


def digest(run_dir: Path) -> str:
    """Return the final digest of a finished run."""
    done = checkpoint_files.done_marker(run_dir)
    assert done and done["step"] == int(STEPS)
    return done["digest"]


def changed_lines(old: str, new: str) -> list[str]:
    """Return the changed lines, as `diff -wB` shows them."""
    a, b = ([line.strip() for line in text.splitlines() if line.strip()] for text in (old, new))
    out = list[str]()
    for tag, i, j, k, m in SequenceMatcher(None, a, b, autojunk=False).get_opcodes():
        if tag != "equal":
            out += [f"-{line}" for line in a[i:j]] + [f"+{line}" for line in b[k:m]]
    return out


def test_documented_diff_matches_the_examples() -> None:
    shown = re.findall(r"```diff\n(.*?)```", page_text("recipes"), re.DOTALL)
    lines = [line[0] + line[1:].strip() for line in shown[0].splitlines() if line.strip()]
    assert [line for line in lines if line[0] != " "] == changed_lines(PLAIN.read_text(), SURVIVES.read_text())
    assert sum(line[0] == "+" for line in lines) == 7, (
        "five for fault tolerance, and two so that only the leader prints and saves"
    )


def test_readme_example_runs(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PREAMBLE + converted_loop().replace("epochs=10", "epochs=2"))
    assert len(run(tmp_path / "train.py", tmp_path).splitlines()) == 2
    assert digest(tmp_path / "runs" / "mine")
