"""The values with which every process of a launched script starts, in any group and after any restart.

RUN/start/values.json     the run's `ScriptStart`
RUN/hash_seed/values.json the run's PYTHONHASHSEED
"""

import dataclasses
import json
import os
from dataclasses import dataclass
from pathlib import Path

from outlast.config.sources.script_options import ScriptOptions, flag_of
from outlast.core.events import last_commit
from outlast.core.run_dir import checkpoint_files
from outlast.errors import ConfigError, StorageError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.files.exclusive_creation import create_with_directory
from outlast.utils.messages.log import STDERR, logger

HASH_SEED = "PYTHONHASHSEED"
_START = "start"
_FIXED_OPTIONS = ("data_parallel", "default_seed")


@dataclass(frozen=True)
class ScriptStart:
    """What a run has begun with. It can't change once the run has trained.

    The defaults describe a run that has begun without a launcher, or with a release that didn't record a value.

    Attributes:
        default_seed: The value of `--default-seed`.
        data_parallel: The value of `--data-parallel`. If None, all ranks divide the script's own microbatches.
        follows_ranks: Whether that option wasn't given, so that `data_parallel` is the default number of ranks too.
        threads: The number of CPU threads per rank. None until a process that has the host to itself has counted them.
        gpus: The number of GPUs that a group with a single rank sees. None likewise.
        follows_script_seed: Whether `outlast.run` has taken its default seed from the script, and not used 0.
        batch_multiplier: The factor for the script's microbatches in a run of 0.7.0 or earlier that has no
            `data_parallel`.
        shares_listings: Whether the run has begun on several hosts, and so has a `SharedListingRecord`.
    """

    default_seed: int = 0
    data_parallel: int | None = None
    follows_ranks: bool = False
    threads: int | None = 1
    gpus: int | None = 1
    follows_script_seed: bool = False
    batch_multiplier: int = 1
    shares_listings: bool = False

    @classmethod
    def from_dict(cls, values: object) -> "ScriptStart":
        """Parse a stored record.

        Raises:
            ValueError: It is damaged.
        """
        if not isinstance(values, dict) or "default_seed" not in values:
            raise ValueError("a value is missing")
        known = {field.name: values[field.name] for field in dataclasses.fields(cls) if field.name in values}
        if not all(isinstance(value, int | None) for value in known.values()):
            raise ValueError("a value isn't an integer")
        return cls(**known)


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


def has_trained(run_dir: Path) -> bool:
    """Return whether a run directory has a committed step or a checkpoint."""
    return bool(last_commit(run_dir) or checkpoint_files.checkpoint_steps(run_dir))


def read_start(run_dir: Path) -> ScriptStart | None:
    """Return the record in a run directory, if it has one.

    Raises:
        UserError: The record can't be read.
    """
    if not os.path.exists(run_dir / _START):  # noqa: PTH110 (Path.exists may raise)
        return None
    return _first_start(run_dir, ScriptStart())


def write_start(run_dir: Path, start: ScriptStart) -> None:
    """Store a record in a run directory, in place of any other.

    Raises:
        UserError: The directory can't be used.
    """
    if _first_start(run_dir, start) != start:
        write_atomic(run_dir / _START / "values.json", json.dumps(dataclasses.asdict(start)))


def fix_start(run_dir: Path, given: ScriptOptions, new: ScriptStart, *, may_replace: bool) -> ScriptStart:
    """Return what the run in a directory has begun with, and store that if the run is new.

    Args:
        run_dir: The run directory.
        given: The options on the command line.
        new: What this command begins a new run with.
        may_replace: Whether no other process depends on the record, so that it can change until the run has trained.

    Raises:
        UserError: A given value differs from the run's, or the directory can't be used.
    """
    if has_trained(run_dir):
        start = _first_start(run_dir, ScriptStart(new.default_seed))  # without a record, it began under `python`
    elif may_replace:
        earlier = _first_start(run_dir, new)
        start = new
        if given.data_parallel is None and earlier.data_parallel and not earlier.follows_ranks:
            start = dataclasses.replace(earlier, default_seed=new.default_seed)  # whose batch a user has chosen
        write_start(run_dir, start)
    else:
        start = _first_start(run_dir, new)
    for name in _FIXED_OPTIONS:
        asked = getattr(given, name)
        stored = getattr(start, name)
        if asked is not None and asked != stored:
            started = f"without {flag_of(name)}" if stored is None else f"with {flag_of(name)} {stored}"
            raise ConfigError(
                f"{flag_of(name)} {asked}, but the run in {run_dir} was started {started}, which is fixed for the "
                "run: omit the flag, or start a new run in another directory"
            )
    return start


def _first_start(run_dir: Path, start: ScriptStart) -> ScriptStart:
    """Return the record that the first process has stored, storing `start` if none has."""
    try:
        return ScriptStart.from_dict(first_value(run_dir, _START, dataclasses.asdict(start)))
    except ValueError as e:
        raise _damaged(run_dir / _START / "values.json", e) from None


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


def _damaged(file: Path, reason: object) -> ConfigError:
    return ConfigError(f"{file} is damaged ({reason}): remove {file.parent}, and give the run's original options")
