"""The directory of an integration's run, and the record of the framework's checkpoint from which it started.

A script that asks for its newest checkpoint would get another one after each restart. So the first process records
what it started with in the run directory, and all later ones start with the same before they resume or heal.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from outlast.errors import ConfigError
from outlast.utils.atomic_fs import move, staging_dir


def run_dir_in(output_dir: str | Path, label: object = None) -> Path:
    """Return the run directory in a trainer's output directory. Further runs there each have a label."""
    return Path(output_dir, "_outlast" if label is None else f"_outlast-{label}")


def first_values(
    file: Path, values: dict[str, Any], writes: bool = True, copy: Callable[[Path], object] | None = None
) -> dict[str, Any]:
    """Return the values that the run's first process has recorded, or else this process's.

    Args:
        file: The JSON record, in a directory of its own.
        values: What this process would start with.
        writes: Whether to record them if no process has.
        copy: Copies a checkpoint to the given path, which becomes `checkpoint` beside the record.

    Raises:
        ConfigError: The record can't be written or read.
    """
    try:
        if writes and not file.exists():
            with staging_dir(file.parent) as staged:
                if copy:
                    copy(staged / "checkpoint")
                (staged / file.name).write_text(json.dumps(values))
                with suppress(OSError):  # another group was first
                    move(staged, file.parent, marker=file.name)
        return values | json.loads(file.read_text()) if writes or file.exists() else values
    except (OSError, ValueError, TypeError) as e:
        raise ConfigError(
            f"{file} is unusable ({type(e).__name__}: {e}): expected a writable run directory of outlast, and a "
            "readable checkpoint if the run starts from one"
        ) from None


def copied_checkpoint(file: Path) -> str | None:
    """Return the checkpoint that `first_values` has copied for a record, if any."""
    return str(copy) if (copy := file.with_name("checkpoint")).exists() else None
