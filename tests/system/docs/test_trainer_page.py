"""Runs the commands of docs/guides/trainer.md with a small corpus and model."""

import random
from pathlib import Path

from manual import code_block
from paths import ROOT
from runs import Shell, end_all

SMALL_RUN_FLAGS = (
    " --training.steps=4 --training.seq_len=32 --lr_scheduler.warmup_steps=1 --model.dim=32 --model.ffn_dim=64 "
    "--validation.samples=4 --validation.interval=2 --training.threads=1"
)


def run(line: str, cwd: Path, flags: str = SMALL_RUN_FLAGS) -> str:
    """Run a command, with `flags` if it trains, and return its output."""
    trains = line.startswith(("outlast launch", "outlast train"))
    shell = Shell(cwd / f"{len([*cwd.glob('*.out')])}.out", line + flags * trains, cwd)
    try:
        assert shell.end() == 0, f"{line}\n{shell.output()}"
    finally:
        end_all()
    return shell.output()


def write_texts(directory: Path) -> None:
    texts, rng = directory / "my_texts", random.Random(0)
    texts.mkdir()
    words = ["".join(rng.choices("abcdefgh", k=rng.randint(2, 7))) for _ in range(200)]
    for name in ("one.txt", "two.md"):
        (texts / name).write_text(" ".join(rng.choices(words, k=4000)))


def test_walkthrough_commands_run_as_written(tmp_path: Path) -> None:
    write_texts(tmp_path)
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    commands = code_block("trainer", "--config laptop").splitlines()
    outputs = {line.split()[1]: run(line, tmp_path) for line in commands}
    assert list(outputs) == ["prepare", "launch", "audit", "sample", "export"]
    assert "step 4: validation loss" in outputs["launch"]
    assert len(outputs["sample"]) > 10
    assert (tmp_path / "first-hf" / "model.safetensors").exists()
