"""Absolute paths in a trainer's state, which follow a run that continues in another working directory.

A store names outputs relative to the working directory, and a new host downloads them into its own. A trainer that kept
the old paths would neither find those files nor replace them.
"""

import filecmp
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from outlast.config.launch_context import launch_context
from outlast.state.outputs.selection import files_in

WORKING_DIR = "working directory"
"""The key under which a state has the result of `working_dir`. Releases up to 0.4.0 didn't store it."""


def working_dir() -> str:
    """Return the directory to which the names of this process's outputs are relative."""
    outputs = launch_context.plan.outputs
    return outputs.cwd if outputs else str(Path.cwd())


def find_move(saved_dir: str, own_dir: str, old_cwd: str | None, kept: Iterable[str]) -> dict[str, str]:
    """Return a trainer's saved directory -> its place in this working directory, or nothing if it stays where it is.

    Args:
        saved_dir: The directory in the state that was loaded.
        own_dir: The directory that the script has given the trainer in this process.
        old_cwd: The working directory of the process that saved the state, if it is known.
        kept: The checkpoints in `saved_dir` that the trainer keeps.
    """
    if old_cwd in (None, working_dir()) or saved_dir == own_dir or not Path(saved_dir).is_relative_to(old_cwd):
        return {}
    move = {saved_dir: str(working_dir() / Path(saved_dir).relative_to(old_cwd))}
    if launch_context.plan.outputs:
        return move
    # Nothing is downloaded, so a move must not leave a checkpoint behind.
    files = (str(file) for path in kept for file in files_in(Path(path)))
    return move if all(_is_copy(apply_moves(file, move), file) for file in files) else {}


def apply_moves(value: Any, moves: Mapping[str, str]) -> Any:
    """Return a copy of a nested value in which the paths below some old directories lie below their new ones."""
    if isinstance(value, Mapping):
        return {apply_moves(key, moves): apply_moves(item, moves) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(apply_moves(item, moves) for item in value)
    if isinstance(value, str):
        for old, new in moves.items():
            if value == old or value.startswith(f"{old}/"):
                return new + value.removeprefix(old)
    return value


def _is_copy(copy: str, original: str) -> bool:
    try:
        return filecmp.cmp(copy, original)
    except OSError:
        return False
