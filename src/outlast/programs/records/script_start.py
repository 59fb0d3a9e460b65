"""The values with which every process of a launched script starts, in any group and after any restart.

RUN/start/values.json     written by the first process of the run
RUN/hash_seed/values.json the run's PYTHONHASHSEED
"""

import dataclasses
import json
import os
import time
from dataclasses import dataclass
from pathlib import Path

from outlast.config.sources.precedence import Candidate, Origin
from outlast.config.sources.script_options import ScriptOptions, flag_of
from outlast.core.events import last_commit
from outlast.core.run_dir import checkpoint_files
from outlast.errors import ConfigError, StorageError
from outlast.utils.batch_multiplier import batch_multiplier
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.files.exclusive_creation import create_with_directory
from outlast.utils.messages.log import STDERR, logger

HASH_SEED = "PYTHONHASHSEED"
_FIXED = ("data_parallel", "batch_multiplier", "default_seed")
"""The options that can't change once a run has trained."""


@dataclass(frozen=True)
class ScriptStart:
    """The stored values. `time_s` is the Unix time of the run's first start; the others are `ScriptOptions`."""

    batch_multiplier: int
    default_seed: int
    time_s: float
    data_parallel: int | None = None


def first_value(run_dir: Path, name: str, value: object) -> object:
    """Return the JSON value that the first process stored under a name in a run directory, storing `value` if none has.

    Raises:
        UserError: The value can't be written or read.
    """
    file = run_dir / name / "values.json"
    try:
        if not file.parent.exists():
            create_with_directory(file, json.dumps(value))
        return bounded_json.load(file)
    except (ValueError, FileNotFoundError) as e:
        raise _damaged(file, e) from None
    except OSError as e:
        raise StorageError(f"cannot write {file}: {e.strerror}") from None


def fix_options(run_dir: Path, given: ScriptOptions, new_seed: int, *, is_only_user: bool) -> ScriptOptions:
    """Return the options with the values that are fixed for a run, and store those if the run is new.

    Args:
        run_dir: The run directory.
        given: The options on the command line.
        new_seed: The seed of a new run, unless one is given.
        is_only_user: Whether no other process uses the directory, so that a run that hasn't trained may be changed.

    Raises:
        UserError: A given value differs from the run's, or the directory can't be used.
    """
    if given.batch_multiplier is None and (given.data_parallel or batch_multiplier() > 1):
        given = dataclasses.replace(given, batch_multiplier=given.data_parallel or batch_multiplier())
    asked = {name: value for name, value in given.to_dict().items() if name in _FIXED}
    has_trained = bool(last_commit(run_dir) or checkpoint_files.checkpoint_steps(run_dir))
    new = dataclasses.replace(ScriptStart(1, new_seed, time.time()), **asked)
    if has_trained:  # without these values: the run began in a single process, or in an earlier version
        new = dataclasses.replace(new, batch_multiplier=1, data_parallel=None)
    start = _parse(run_dir, first_value(run_dir, "start", dataclasses.asdict(new)))
    if changed := [name for name, value in asked.items() if value != getattr(start, name)]:
        # The stored settings have the float accumulation of --data-parallel, so another option can't replace it.
        stored = "data_parallel" if changed[0] == "batch_multiplier" and start.data_parallel else changed[0]
        if has_trained or not is_only_user or stored != changed[0]:
            old = getattr(start, stored)
            started = f"without {flag_of(stored)}" if old is None else f"with {flag_of(stored)} {old}"
            raise ConfigError(
                f"{flag_of(changed[0])} {asked[changed[0]]}, but the run in {run_dir} was started {started}, which is "
                "fixed for the run: omit the flag, or start a new run in another directory"
            )
        start = dataclasses.replace(start, **asked)
        write_atomic(run_dir / "start" / "values.json", json.dumps(dataclasses.asdict(start)))
    return dataclasses.replace(given, **{name: getattr(start, name) for name in _FIXED})


def stored_data_parallel(run_dir: str | None) -> list[Candidate]:
    """Return the `--data-parallel` of the run in a directory, if there is one, without writing anything."""
    if not run_dir or not os.path.exists(Path(run_dir, "start")):  # noqa: PTH110 (Path.exists may raise)
        return []
    value = _parse(Path(run_dir), first_value(Path(run_dir), "start", None)).data_parallel
    return [Candidate("data_parallel", value, Origin.STORED)] if value else []


def fix_hash_seed(run_dir: Path) -> dict[str, str]:
    """Return the environment that gives sets the same order in all of a run's processes, and store it if it is new.

    The default is a constant, so that hosts without a shared directory agree, as do two launches of one program.

    Raises:
        UserError: The directory can't be used.
    """
    given = os.environ.get(HASH_SEED)
    stored = str(first_value(run_dir, "hash_seed", given or "0"))
    if given and given != stored:
        logger.warning(
            f"warning: {HASH_SEED} is {given}, but the run began with {stored}, so sets of strings have another order: "
            f"unset it, or remove {run_dir / 'hash_seed'} to store the new value",
            extra=STDERR,
        )
    return {HASH_SEED: given or stored}


def stored_hash_seed(run_dir: Path) -> dict[str, str]:
    """Return the result of `fix_hash_seed` without writing anything. It is empty if no launcher has stored a value."""
    return fix_hash_seed(run_dir) if (run_dir / "hash_seed").exists() else {}


def _parse(run_dir: Path, values: object) -> ScriptStart:
    match values:
        case {"batch_multiplier": int(multiplier), "default_seed": int(seed), "time_s": float(time_s), **others}:
            return ScriptStart(multiplier, seed, time_s, multiplier if others.get("data_parallel") else None)
        case _:
            raise _damaged(run_dir / "start" / "values.json", "a value is missing")


def _damaged(file: Path, reason: object) -> ConfigError:
    return ConfigError(f"{file} is damaged ({reason}): remove {file.parent}, and give the run's original options")
