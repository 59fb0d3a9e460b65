"""Absolute paths in a trainer's state, which follow a run that continues in another working directory.

A store names outputs relative to the working directory, and a new host downloads them into its own. A trainer that kept
the old paths would neither find those files nor replace them.
"""

import filecmp
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.launch.outputs.disk import files_in

WORKING_DIR = "working directory"
"""The key under which a state has the result of `working_dir`. Releases up to 0.4.0 didn't store it."""


def working_dir() -> str:
    """Return the directory to which the names of this process's outputs are relative."""
    outputs = launch_context.plan.outputs
    return outputs.cwd if outputs else str(Path.cwd())


def relocate(saved_dir: str, own_dir: str, old_cwd: str | None, cwd: str, checkpoints: Iterable[str]) -> str:
    """Return the directory that takes the place of the one in a trainer's loaded state. It may be the same one.

    Args:
        saved_dir: The trainer's directory in that state.
        own_dir: The absolute directory that the script has chosen in this process.
        old_cwd: The working directory of the process that saved the state, if it is known.
        cwd: The working directory of this process.
        checkpoints: The files or directories that the state refers to.
    """
    if old_cwd is None or old_cwd == cwd or not Path(saved_dir).is_relative_to(old_cwd):
        return saved_dir
    new_dir = cwd / Path(saved_dir).relative_to(old_cwd)
    # The script's own directory must have moved too. Its name may differ, for example by a timestamp or a version.
    if not Path(own_dir).is_relative_to(cwd) or len(Path(own_dir).parts) != len(new_dir.parts):
        return saved_dir
    if not launch_context.plan.outputs:  # nothing is downloaded, so no checkpoint may be left behind
        files = (str(file) for path in checkpoints for file in files_in(Path(path)))
        if not all(_is_copy(replace_dirs(file, {saved_dir: str(new_dir)}), file) for file in files):
            return saved_dir
    return str(new_dir)


def replace_dirs(value: Any, new_dirs: Mapping[str, str]) -> Any:
    """Return a copy of a nested value in which each path begins with the new name of its innermost listed directory."""
    if isinstance(value, Mapping):
        return {replace_dirs(key, new_dirs): replace_dirs(item, new_dirs) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(replace_dirs(item, new_dirs) for item in value)
    if isinstance(value, str):
        for old in sorted(new_dirs, key=len, reverse=True):
            if value == old or value.startswith(f"{old}/"):
                return new_dirs[old] + value.removeprefix(old)
    return value


def _is_copy(copy: str, original: str) -> bool:
    try:
        return filecmp.cmp(copy, original)
    except OSError:
        return False
