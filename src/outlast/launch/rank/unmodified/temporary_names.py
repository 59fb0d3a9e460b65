"""Makes what a script creates with `tempfile` part of the run's files, because it may save its best model there.

Each such path gets a `TEMPORARY_MARK`, which tells it from a library's scratch files on any host. A call before
training gets the same path at each start. A later one gets a random path, because a checkpoint has the variable.

RUN/start/temporary/      the first process's temporary directory, and a random value from which the names follow
"""

import functools
import hashlib
import os
import posix
import secrets
import shutil
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from outlast.config.context.launch_context import launch_context
from outlast.launch.outputs.names import TEMPORARY_DIGITS, TEMPORARY_MARK
from outlast.launch.rank.unmodified.output_dirs import first_on_any_host
from outlast.utils.files import writer_hooks
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.user_sources import is_user_module

_RANDOM_CHARACTERS = 8
"""How many characters `tempfile` puts between the prefix and the suffix."""


class TemporaryNames:
    """Renames the script's temporary files and directories as they are created. Those of libraries stay as they are.

    Args:
        run_dir: The run directory.
        packages: The installed packages that count as the script, because they run its loop.
    """

    def __init__(self, run_dir: Path, packages: Collection[str]) -> None:
        self._records = run_dir / "start"
        self._packages = packages
        self._pid = os.getpid()
        self._num_calls = Counter[str]()
        self._vacated = list[Path]()

    def install(self) -> None:
        """Patch `tempfile`, before the script runs."""
        module: Any = tempfile
        make_directory = module.mkdtemp
        make_file = module._mkstemp_inner  # which `mkstemp` and `NamedTemporaryFile` share
        make_name = module.mktemp

        @functools.wraps(make_directory)
        def mkdtemp(suffix: Any = None, prefix: Any = None, dir: Any = None) -> Any:
            return self._rename(make_directory(suffix, prefix, dir), suffix)

        def mkstemp(dir: Any, prefix: Any, suffix: Any, *args: Any) -> tuple[int, Any]:
            descriptor, path = make_file(dir, prefix, suffix, *args)
            return descriptor, self._rename(path, suffix)

        @functools.wraps(make_name)
        def mktemp(suffix: str = "", prefix: str = "tmp", dir: Any = None) -> str:
            return self._rename(make_name(suffix, prefix, dir), suffix)

        module.mkdtemp = mkdtemp
        module._mkstemp_inner = mkstemp
        module.mktemp = mktemp
        writer_hooks.arrival_hooks.append(self._bring_back_leftovers)
        writer_hooks.arrived_hooks.append(self._on_arrived)

    def _rename(self, path: Any, suffix: Any) -> Any:
        """Return the path that the script gets for one that `tempfile` has just chosen."""
        caller = sys._getframe(1)
        while caller.f_back and caller.f_globals.get("__name__") in (__name__, "tempfile"):
            caller = caller.f_back
        if not (isinstance(path, str) and self._is_script(caller)) or os.getpid() != self._pid:
            return path
        if is_own_write() or launch_context.is_diverted(path):
            return path
        directory = Path(path).parent
        is_default = directory == Path(tempfile.gettempdir())
        is_training = launch_context.has_begun and not launch_context.is_between_trainings
        if is_training and not is_default:  # as for an atomic write
            return path
        code = secrets.token_hex(TEMPORARY_DIGITS // 2) if is_training else self._code_of_call(caller)
        if is_default and not is_training:  # a scheduler may give each of its jobs another one
            directory = Path(self._first[0])
        prefix = Path(path).name[: -_RANDOM_CHARACTERS - len(suffix or "")]
        lasting = directory / f"{prefix}{TEMPORARY_MARK}{code}{suffix or ''}"
        try:
            if is_training:
                sys.audit("tempfile.mkstemp", str(lasting))  # which tells `output_watch` that no other host has it
            else:
                self._vacate(lasting)
            _move(Path(path), lasting)
        except OSError as e:
            logger.warning(f"warning: a restart won't find what the script saves in {path}: {e}")
            return path
        return str(lasting)

    def _is_script(self, frame: FrameType) -> bool:
        module = str(frame.f_globals.get("__name__"))
        return is_user_module(module) or module.partition(".")[0] in self._packages

    @functools.cached_property
    @own_writes()
    def _first(self) -> list[str]:
        return first_on_any_host(self._records, "temporary", [tempfile.gettempdir(), secrets.token_hex(16)])

    def _code_of_call(self, caller: FrameType) -> str:
        """Return the digits for a call's name. A call is known by its text, which other lines' edits don't change."""
        frames = [(frame, line) for frame, line in traceback.walk_stack(caller) if self._is_script(frame)]
        call = repr([(frame.name, frame.line) for frame in traceback.StackSummary.extract(frames)])
        self._num_calls[call] += 1
        key = repr([self._first[1], launch_context.group, RankEnv.from_env().rank, call, self._num_calls[call]])
        return hashlib.sha256(key.encode()).hexdigest()[:TEMPORARY_DIGITS]

    @own_writes()
    def _vacate(self, path: Path) -> None:
        """Remove what an earlier start has left at a path, apart from the results that the launcher has put aside."""
        earlier = _earlier_path(path)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not _is_own_directory(path):
            path.unlink(missing_ok=True)
        elif os.path.lexists(earlier):  # so this is from a start that hasn't arrived
            shutil.rmtree(path)
        else:
            path.rename(earlier)
        self._vacated.append(path)

    @own_writes()
    def _bring_back_leftovers(self) -> None:
        """Add what earlier starts have left in the directories, and no checkpoint has, such as native code's files."""
        for directory in self._vacated:
            earlier = _earlier_path(directory)
            for source in sorted(earlier.rglob("*")) if _is_own_directory(earlier) else ():
                target = directory / source.relative_to(earlier)
                if not os.path.lexists(target):
                    with suppress(OSError):  # the script has deleted the directory
                        source.rename(target)

    @own_writes()
    def _on_arrived(self) -> None:
        if not launch_context.is_only_group:  # a group that joins its peers goes back to no checkpoint
            self._bring_back_leftovers()
        while self._vacated:
            shutil.rmtree(_earlier_path(self._vacated.pop()), ignore_errors=True)


def _move(new: Path, lasting: Path) -> None:
    """Give an empty directory or an open file another path, in a way that the journal of writes records."""
    if new.is_dir():
        posix.mkdir(lasting, 0o700)  # `OutputDirs` has replaced `os.mkdir`, and must not make this a link
        new.rmdir()
    elif new.exists():
        new.rename(lasting)


def _earlier_path(path: Path) -> Path:
    """Return where the directory that an earlier start has left at a path waits for this start's arrival."""
    return path.with_name(f".{path.name}.earlier")


def _is_own_directory(path: Path) -> bool:
    """Return whether a path is a directory of this user. Anybody may create one in the temporary directory."""
    return path.is_dir() and not path.is_symlink() and path.stat().st_uid == os.geteuid()
