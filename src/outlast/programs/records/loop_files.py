"""The files through which ranks tell their launcher about a script's training loops. Imports no torch.

RUN/loops.json            the `LoopPlan` that a rank has last asked for; the store has a copy
RUN/start/created.jsonl   until the first loops are found: each path that the script has created or removed
"""

import json
import os
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from outlast.config.context.loop_plan import LoopPlan
from outlast.errors import ConfigError, StorageError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic

LOOPS = "loops.json"
CREATED = "start/created.jsonl"
MAX_UNDONE_BYTES = 32 << 20
"""A file or a directory that is larger than this before the first step is taken to be a download, and so stays."""


def read_loop_plan(run_dir: Path) -> LoopPlan | None:
    """Return the plan in a run directory, if there is one.

    Raises:
        ConfigError: The file is damaged.
    """
    try:
        return LoopPlan.from_dict(bounded_json.load(run_dir / LOOPS))
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as e:
        raise ConfigError(f"{run_dir / LOOPS} is damaged ({e}): remove it, and pass --find-loops true") from None


def write_loop_plan(run_dir: Path, plan: LoopPlan) -> None:
    """Store a plan in a run directory.

    Raises:
        StorageError: The file can't be written.
    """
    try:
        write_atomic(run_dir / LOOPS, json.dumps(asdict(plan), indent=1) + "\n")
    except OSError as e:
        raise StorageError(f"cannot write {run_dir / LOOPS}: {e.strerror}") from None


def note_path(run_dir: Path, action: str, path: str) -> None:
    """Record that the script is about to "create" or "remove" an absolute path."""
    with suppress(OSError), (run_dir / CREATED).open("a") as file:
        file.write(json.dumps([action, path]) + "\n")


def undo_created_paths(run_dir: Path) -> None:
    """Delete what the script has created so far, so that its next start finds the disk as its first one did.

    A new directory stays if it is large, or has a file of unknown origin. Everything stays if the script has removed
    or moved something that was there before, because a new file may then be its only copy.
    """
    created = dict[str, None]()
    with suppress(OSError, ValueError):
        for action, path in map(json.loads, (run_dir / CREATED).read_text().splitlines()):
            if action == "create":
                created[path] = None
            elif path not in created:
                return
        for path in created:
            if os.path.dirname(path) not in created:  # noqa: PTH120 (a `Path` for each file of a dataset is slow)
                _remove_if_all_created(Path(path), created)
        (run_dir / CREATED).unlink()


def _remove_if_all_created(root: Path, created: dict[str, None]) -> None:
    with suppress(OSError):
        paths = [root, *(() if root.is_symlink() else root.rglob("*"))]
        if all(str(path) in created for path in paths) and sum(p.lstat().st_size for p in paths) <= MAX_UNDONE_BYTES:
            for path in sorted(paths, reverse=True):
                path.rmdir() if path.is_dir() and not path.is_symlink() else path.unlink()
