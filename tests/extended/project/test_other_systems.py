"""On simulated macOS and Windows, a command either works or reports in one line that it needs Linux."""

from pathlib import Path

import pytest
from cases import in_full
from tiny_runs import tiny_config, trained

from outlast.cli import COMMANDS, PORTABLE_COMMANDS, POSIX_COMMANDS
from tests.system.project.test_other_systems import run_on

LIBRARIES = "torch._dynamo,torch.distributed.checkpoint,matplotlib.figure,huggingface_hub,transformers"
CUSTOM_LOOP = """
import torch, outlast
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with outlast.run("own", model, optimizer, steps=2) as run:
    for step in run:
        for unit in step:
            unit.backward(model(torch.ones(2)).sum(), 1)
        optimizer.step()
        optimizer.zero_grad()
"""


def expecting(code: int, *commands: list[str]) -> str:
    """Return a program that runs the commands and checks each exit code."""
    return f"from outlast.cli import main\nfor words in {commands}: assert main(words) == {code}, words\n"


@pytest.mark.parametrize(
    ("system", "name", "allowed"), [("Darwin", "macOS", POSIX_COMMANDS), *in_full(("Windows", "Windows", ()))]
)
def test_unsupported_commands_are_rejected_in_one_line(
    system: str, name: str, allowed: tuple[str, ...], tmp_path: Path
) -> None:
    rejected = [command for command in COMMANDS if command not in (*PORTABLE_COMMANDS, *allowed)]
    assert {"train", "launch", "lighthouse", "demo", "check"} <= set(rejected)
    program = expecting(2, *([command] for command in rejected)) + expecting(0, ["--help"], ["--version"], ["docs"])
    done = run_on(system, program, tmp_path)
    assert done.returncode == 0, done.stderr
    for command, line in zip(rejected, done.stderr.splitlines(), strict=True):
        assert line.startswith(f"outlast: `outlast {command}` needs Linux") and f"this is {name}" in line
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("system", ["Darwin", *in_full("Windows")])
def test_supported_commands_work(system: str, tmp_path: Path) -> None:
    trained(tiny_config(tmp_path / "run", checkpoint={"store": str(tmp_path / "store")}))
    (tmp_path / "text.txt").write_text("one two three " * 500)
    commands = [
        ["docs", "launch"],
        ["config", "laptop"],
        ["audit", "run"],
        ["plot", "run"],
        ["download", "store", "weights", "--weights"],
        ["prepare", "--vocab-size", "300", "--out", "corpus", "text.txt"],
        ["sample", "run", "--prompt", "the"],
        ["export", "run", "--to", "exported"],
        ["import", "exported", "--to", "imported.toml"],
    ]
    if system == "Windows":
        program = expecting(0, *(words for words in commands if words[0] in PORTABLE_COMMANDS))
    else:
        program = expecting(0, *commands) + CUSTOM_LOOP
    done = run_on(system, program, tmp_path, LIBRARIES)
    assert done.returncode == 0, done.stderr
