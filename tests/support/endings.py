"""Launches of `ending_loop.py` on hosts that have separate disks and share a store."""

import itertools
import shlex
import shutil
from pathlib import Path

from paths import PROGRAMS_DIR
from runs import Shell

_numbers = itertools.count()


def command(directory: Path, line: str, **env: object) -> Shell:
    """Start a command in a directory."""
    directory.mkdir(exist_ok=True)
    out = directory.parent / f"{directory.name}-{next(_numbers)}.out"
    return Shell(out, line, directory, {name: str(value) for name, value in env.items()})


def start(host: Path, flags: str = "--data-parallel 1", has_store: bool = True, **env: object) -> Shell:
    """Launch the script in a host's directory, with the store beside that. `env` has the script's variables."""
    host.mkdir(exist_ok=True)
    if not (host / "train.py").exists():
        shutil.copy(PROGRAMS_DIR / "ending_loop.py", host / "train.py")
    place = f"--checkpoint.store {shlex.quote(str(host.parent / 'store'))}" if has_store else "--run-dir run"
    return command(host, f"outlast launch train.py --page off {place} {flags}", **env)


def ended(process: Shell, code: int = 0) -> str:
    """Wait for a process to exit with a code, and return its output."""
    assert process.end() == code, process.output()
    return process.output()
