"""The record of how a user's program was started, from which `outlast replay` starts it again. Imports no torch.

    RUN/programs/ID.json    one file for each distinct command and code. A `start` event names its ID

Arguments may hold secrets, so these files are private and stay in the run directory, whereas events are uploaded.
"""

import itertools
import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path

import xxhash

from outlast.config.context.launch_context import launch_context
from outlast.config.sources.script_options import ScriptOptions
from outlast.errors import UserError
from outlast.utils.batch_multiplier import data_parallel
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import PRIVATE, write_atomic
from outlast.utils.user_program import Program, running_program
from outlast.utils.user_sources import MAX_FILES, imported_user_files

_VARIABLE_READ = re.compile(rb"""env(?:iron\[|iron\.get\(|\()\s*["'](\w+)["']""")
_SET_BY_LAUNCHERS = re.compile(
    r"\w*(RANK|WORLD_SIZE|HASHSEED)|(MASTER|OUTLAST|TORCHELASTIC|SLURM|REPLICA|OMP|CUDA|WANDB)_\w+"
)
_runs = itertools.count()


@dataclass(frozen=True)
class ProgramRecord:
    """How a process that runs a user's code was started.

    Attributes:
        program: The script or module. None if it has no file, as in a notebook.
        directory: The working directory.
        options: The launcher's options for scripts.
        sources: The path of each of the user's imported files -> a hash of its contents.
        variables: Each environment variable that these files read -> a short hash of its value.
        earlier_runs: The number of runs that the process had started before, as in a sweep.
    """

    program: Program | None
    directory: str
    options: ScriptOptions = field(default_factory=ScriptOptions)
    sources: Mapping[str, str] = field(default_factory=dict)
    variables: Mapping[str, str] = field(default_factory=dict)
    earlier_runs: int = 0

    def changed_sources(self) -> list[str]:
        """Return the source files that have since been edited or removed."""
        return [path for path, known in self.sources.items() if _hash(_read(Path(path))) != known]

    def changed_variables(self) -> list[str]:
        """Return the environment variables that have another value in this process."""
        return [name for name, known in self.variables.items() if _hash_variable(name) != known]


def record_program(run_dir: Path) -> str | None:
    """Store how this process was started, and return the record's id. Return None if it can't be written."""
    program, directory = running_program()
    sources = _imported_sources()
    names = sorted({name for source in sources.values() for name in source.variables})
    record = {
        "program": program and program.to_dict(),
        "directory": directory,
        "options": replace(launch_context.plan.options, data_parallel=data_parallel()).to_dict(),
        "sources": {path: source.hash for path, source in sources.items()},
        "variables": {name: _hash_variable(name) for name in names if not _SET_BY_LAUNCHERS.fullmatch(name)},
        "earlier_runs": next(_runs),
    }
    text = json.dumps(record, indent=1) + "\n"
    file = _file(run_dir, _hash(text.encode()))
    with suppress(OSError):  # a full disk must not stop training
        if not file.exists():
            file.parent.mkdir(exist_ok=True)
            write_atomic(file, text, PRIVATE)
        return file.stem
    return None


def source_hashes() -> dict[str, str]:
    """Return the path of each of the user's imported files -> a hash of its contents."""
    return {path: source.hash for path, source in _imported_sources().items()}


@dataclass(frozen=True)
class _Source:
    """A hash of a source file's contents, and the environment variables that it reads."""

    hash: str
    variables: frozenset[str]


def _imported_sources() -> dict[str, _Source]:
    sources = dict[str, _Source]()
    for file in sorted(imported_user_files()[:MAX_FILES], key=str):
        with suppress(OSError):
            if file.suffix == ".py" and (status := file.stat()).st_size:
                sources[str(file)] = _read_source(file, (status.st_ino, status.st_size, status.st_ctime_ns))
    return sources


@lru_cache(maxsize=2 * MAX_FILES)
def _read_source(file: Path, version: tuple[int, ...]) -> _Source:
    """Read a source file, unless this process has read the same version of it."""
    text = file.read_bytes()
    return _Source(_hash(text), frozenset(name.decode() for name in _VARIABLE_READ.findall(text)))


def migrate_survive(text: str) -> str:
    """Return a stored `--survive` with today's names. Up to 0.7.0, `save_every` stood for `checkpoint_every`."""
    return re.sub(r"\bsave_every(?=\s*=)", "checkpoint_every", text, flags=re.IGNORECASE)


def read_program(run_dir: Path, record_id: str) -> ProgramRecord | None:
    """Return a stored record, or None if it is missing or damaged."""
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError, UserError):
        stored = bounded_json.load(_file(run_dir, Path(record_id).name))
        if survive := stored["options"].get("survive"):
            stored["options"]["survive"] = migrate_survive(survive)
        return ProgramRecord(
            Program.from_dict(stored["program"]) if stored["program"] else None,
            str(stored["directory"]),
            ScriptOptions.from_dict(stored["options"]),
            dict(stored["sources"]),
            dict(stored["variables"]),
            int(stored.get("earlier_runs", 0)),
        )
    return None


def launched_program(run_dir: Path) -> ProgramRecord | None:
    """Return the script that `outlast launch` last ran in a directory. Earlier releases recorded nothing else."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return ProgramRecord(Program.from_dict(bounded_json.load(run_dir / "script.json")), "")
    return None


def _file(run_dir: Path, record_id: str) -> Path:
    return run_dir / "programs" / f"{record_id}.json"


def _read(file: Path) -> bytes:
    try:
        return file.read_bytes()
    except OSError:
        return b""


def _hash(data: bytes) -> str:
    return xxhash.xxh3_64_hexdigest(data)


def _hash_variable(name: str) -> str:
    """Return a hash of an environment variable that is too short to reveal a secret."""
    return _hash(ascii(os.environ.get(name)).encode())[:4]
