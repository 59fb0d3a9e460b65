"""The file through which ranks tell their launcher about a script's training loops. Imports no torch.

RUN/loops.json    the `LoopPlan` that a rank has last asked for; the store has a copy
"""

import json
from dataclasses import asdict
from pathlib import Path

from outlast.config.context.loop_plan import LoopPlan
from outlast.errors import ConfigError, StorageError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic

LOOPS = "loops.json"


def read_loop_plan(run_dir: Path) -> LoopPlan | None:
    """Return the plan in a run directory, if there is one.

    Raises:
        ConfigError: The file is damaged.
    """
    try:
        values = bounded_json.load(run_dir / LOOPS)
        # In 0.7.0, the loops before a trainer got no checkpoints, so that the trainer's are the run's first.
        return None if values.get("is_warm_up") else LoopPlan.from_dict(values)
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
