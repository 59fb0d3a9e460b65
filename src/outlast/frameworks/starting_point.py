"""The directory of an integration's run, and the values with which all processes in that directory start."""

import json
from pathlib import Path
from typing import Any

from outlast.errors import ConfigError
from outlast.utils.files.exclusive_creation import create_with_directory


def run_dir_in(output_dir: str | Path, label: object = None) -> Path:
    """Return the run directory in a trainer's output directory. Further runs there each have a label."""
    return Path(output_dir, "_outlast" if label is None else f"_outlast-{label}")


def first_values(file: Path, values: dict[str, Any], writes: bool = True) -> dict[str, Any]:
    """Return the values that the run's first process has recorded, or else this process's.

    Args:
        file: The JSON record, in a directory of its own.
        values: What this process would start with.
        writes: Whether to record them if no process has.

    Raises:
        ConfigError: The record can't be written or read.
    """
    try:
        if writes and not file.exists():
            create_with_directory(file, json.dumps(values))
        return values | json.loads(file.read_text()) if writes or file.exists() else values
    except (OSError, ValueError, TypeError) as e:
        raise ConfigError(
            f"{file} is unusable ({type(e).__name__}: {e}): expected a writable run directory of outlast"
        ) from None
