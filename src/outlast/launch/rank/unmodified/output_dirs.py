"""Keeps a script's output in the run's first directories, if each process names others, as with a timestamp.

RUN/start/output-COMMAND/     the names that the first process of a command chose; the store has a copy for other hosts
RUN/start/output-dirs/        an empty file for each directory that a process created before training
"""

import json
import os
import sys
import traceback
import uuid
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

import xxhash

from outlast.config.context.launch_context import launch_context, training_suffix
from outlast.launch.outputs.journal import note
from outlast.launch.outputs.names import RESTARTS
from outlast.launch.outputs.records import Directory, Write
from outlast.launch.rank.unmodified.detection import imports_outlast
from outlast.launch.rank.unmodified.open_logs import continue_first_logs, open_logs
from outlast.programs.effects.open_files import hand_over
from outlast.programs.records.script_start import first_value
from outlast.utils.background import run_briefly
from outlast.utils.files.own_writes import is_own_write, own_writes
from outlast.utils.messages.log import logger
from outlast.utils.processes.rank_env import RankEnv
from outlast.utils.processes.shutdown import flush_files
from outlast.utils.user_sources import is_installed

_CWD = "$CWD"
"""Stands for the working directory in the store's copy of the names."""
_LOG = "log-"
"""Begins the key of an open log among those."""


class OutputDirs:
    """Replaces this process's output directories with links to the first one's. Construct it before the script runs."""

    def __init__(self, run_dir: Path) -> None:
        self._records = run_dir / "start"
        self._cwd = Path.cwd()
        with suppress(OSError):
            (self._records / "output-dirs").mkdir()
        self._created: dict[str, list[Path]] = {}
        """The directories that the script has created since its last training, by a hash of the calls that did so."""
        self._mkdir, os.mkdir = os.mkdir, self._recording_mkdir

    def share(self, trainer: Any) -> None:
        """Point a trainer, its loggers and checkpoint callbacks, and the script's paths to the first directories."""
        places = [(owner, name) for owner, name in _places(trainer) if isinstance(getattr(owner, name, 0), str | Path)]
        key = self._key(str(self._cwd), [name for _, name in places], sys.argv)
        own = [*_directories(trainer)]
        values = [str(getattr(owner, name)) for owner, name in places]
        callbacks = [each for each in getattr(trainer, "checkpoint_callbacks", ()) if getattr(each, "filename", None)]
        # One record, so that all names come from one process. Earlier versions stored only the values.
        names = [*values, str(Path.cwd()), *(c.filename for c in callbacks)]
        if launch_context.plan.outputs and not (self._records / key).exists():
            names = self._names_of_first_host(launch_context.plan.outputs.store, [name for _, name in places], names)
        first: Any = first_value(self._records, key, names)
        cwd, *filenames = first[len(places) :] or [Path.cwd()]
        for (owner, name), mine, shared in zip(places, values, first, strict=False):
            if mine != shared:
                setattr(owner, name, shared)
        for callback, filename in zip(callbacks, filenames, strict=False):
            callback.filename = filename
        pairs = {Path.cwd() / mine: cwd / shared for mine, shared in zip(own, _directories(trainer), strict=True)}
        for mine, shared in sorted(pairs.items()):
            self._link(mine, shared)
            sys.audit("outlast.output_dir", shared)  # for `output_watch`
        if RESTARTS in Path.cwd().parts:  # the script had entered its output directory, as Hydra can
            os.chdir(cwd)

    def share_created(self) -> None:
        """Link each directory that the script has created to the one that the same call created in the first process.

        This is for a script with its own loop, whose output directory can't be told from its objects. Its open logs
        continue the first ones too.
        """
        own = {call: str(paths[0]) for call, paths in self._created.items() if len(paths) == 1}
        self._created = {}
        node = launch_context.plan.disk_led_by(RankEnv.from_env())
        if node is None:
            return
        logs = {f"{_LOG}{number}": str(path) for number, path in enumerate(sorted(open_logs()))}
        disk = [f"node {node}"] if node else []
        key = self._key(_CWD, disk, sys.argv[1:])  # the script may be elsewhere on another host
        names = {call: path.replace(f"{self._cwd}/", f"{_CWD}/", 1) for call, path in (own | logs).items()}
        stored = first_on_any_host(self._records, key, names)
        first = {call: path.replace(_CWD, str(self._cwd), 1) for call, path in stored.items()}
        for mine, shared in sorted((Path(own[call]), Path(first[call])) for call in own.keys() & first.keys()):
            self.link_to_first(mine, shared)
        if RESTARTS in Path.cwd().parts:
            os.chdir(Path(*takewhile(RESTARTS.__ne__, Path.cwd().parts)))
        if logs:
            continue_first_logs([Path(path) for name, path in first.items() if name.startswith(_LOG)])

    def link_to_first(self, mine: Path, first: Path) -> None:
        """Make a directory lead to an earlier process's, if their paths differ only in what the run creates."""
        if mine.resolve() != first.resolve() and self._may_rename(mine, first):
            self._link(mine, first)
            sys.audit("outlast.output_dir", first)

    def _key(self, cwd: str, attributes: list[str], arguments: list[str]) -> str:
        """Return the name of this command's record. Other arguments or an edit may choose a directory on purpose."""
        command = xxhash.xxh3_64(json.dumps([arguments, cwd, attributes]).encode())
        with suppress(OSError):
            command.update((self._cwd / sys.argv[0]).read_bytes())
        return f"output-{command.hexdigest()}{training_suffix(launch_context.training)}"

    def _names_of_first_host(self, store: str, attributes: list[str], own: list[str]) -> list[str]:
        """Return the record of the run's first host, or `own` if this is the first or can't use those directories."""
        from outlast.core.store.startup_files import first_startup_file, read_startup_file
        from outlast.frameworks.relocation import replace_dirs  # only a run with a store loads its code

        path = f"start/{self._key(_CWD, attributes, sys.argv[1:])}/values.json"  # the script may be elsewhere here
        # Up to 0.7.0, the key included the script's path.
        earlier_path = f"start/{self._key(_CWD, attributes, sys.argv)}/values.json"
        data = json.dumps(replace_dirs(own, {str(self._cwd): _CWD})).encode()

        def exchange() -> list[str]:
            stored = read_startup_file(store, earlier_path) or first_startup_file(store, path, data)
            first = replace_dirs(json.loads(stored), {_CWD: str(self._cwd)})
            return first if all(self._may_rename(*map(Path, pair)) for pair in zip(own, first, strict=True)) else own

        return run_briefly(exchange) or own

    def _may_rename(self, mine: Path, theirs: Path) -> bool:
        """Return whether two paths differ only in what the run creates, and so not in a volume, for example."""
        if len(mine.parts) != len(theirs.parts):
            return False
        levels = zip((mine, *mine.parents), (theirs, *theirs.parents), strict=True)
        differing = [(new, old) for new, old in levels if new.name != old.name]
        return all(old.name not in ("", "..") and self._is_new(new) for new, old in differing)

    def _is_new(self, directory: Path) -> bool:
        return not directory.exists() or self._marker(directory).exists()

    def _link(self, mine: Path, shared: Path) -> None:
        """Make one path lead to another, with a link at the last component in which they differ."""
        levels = zip((mine, *mine.parents), (shared, *shared.parents), strict=False)
        differing = [(new, old) for new, old in levels if new.name != old.name]
        try:
            for new, old in reversed(differing):
                # The parent in TIME/model-TIME is this run's too, but that in DATE/TIME holds other runs.
                is_own = new.name in differing[0][0].name and self._is_new(new)
                if is_own and len(mine.parts) == len(shared.parts):
                    _replace_with_link(new, old)
        except OSError as e:
            logger.warning(f"warning: cannot link {mine} to {shared}: {e}")
        if mine.resolve() != shared.resolve() and RESTARTS not in mine.parts:
            logger.warning(
                f"warning: the script chose {mine}, but the run began with {shared}, which the trainer keeps using; "
                "the script's own variables still have the new name"
            )

    def _marker(self, directory: Path) -> Path:
        return self._records / "output-dirs" / xxhash.xxh3_64_hexdigest(bytes(directory.absolute()))

    def _recording_mkdir(self, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        """Call `os.mkdir`, but let the script create a directory that another process of the run has created."""
        caller = sys._getframe(1)
        directory = Path(os.fsdecode(path))
        may_exist = False
        while caller.f_back and caller.f_globals.get("__name__", "").partition(".")[0] in ("os", "pathlib"):
            may_exist = may_exist or caller.f_locals.get("exist_ok")
            caller = caller.f_back
        is_temporary = caller.f_globals.get("__name__") == "tempfile"  # which can't remove a link
        is_training = launch_context.has_begun and not launch_context.is_between_trainings
        if is_training or dir_fd is not None or is_temporary:
            return self._mkdir(path, mode, dir_fd=dir_fd)
        with suppress(OSError):
            if not directory.exists():
                self._marker(directory).touch()
        try:
            self._mkdir(path, mode)
            if is_own_write():
                return None
            calls = [(frame.f_code.co_name, line) for frame, line in traceback.walk_stack(caller)]
            call = xxhash.xxh3_64_hexdigest(repr([calls, len(directory.parts)]).encode())
            self._created.setdefault(call, []).append(directory.absolute())
        except FileExistsError:
            is_library = is_installed(Path(caller.f_code.co_filename).absolute())
            is_own = self._marker(directory).exists() and (launch_context.is_unmodified or not imports_outlast())
            if may_exist or is_library or not is_own:
                raise
            logger.info(f"outlast: {directory} exists, because another process of this run has created it; continuing")


def first_on_any_host(records: Path, key: str, value: Any) -> Any:
    """Return the JSON value that the run's first process has stored in `RUN/start`, storing `value` if none has."""
    outputs = launch_context.plan.outputs
    if outputs and outputs.store and not (records / key).exists():
        from outlast.core.store.startup_files import first_startup_file  # only a run with a store loads its code

        data = json.dumps(value).encode()
        path = f"start/{key}/values.json"
        value = json.loads(run_briefly(lambda: first_startup_file(outputs.store, path, data)) or data)
    return first_value(records, key, value)


@own_writes()
def _replace_with_link(new: Path, old: Path) -> None:
    """Move a directory's files into another, without replacing any, and leave a link. Peers may do so at once."""
    while new.resolve() != old.resolve() and not new.is_symlink():
        for directory in (old, new.parent):
            directory.mkdir(parents=True, exist_ok=True)
        moved = old / RESTARTS / f"{new.name}.{uuid.uuid4().hex[:8]}"
        with suppress(FileNotFoundError, NotADirectoryError):
            if any(new.iterdir()) or new.samefile("."):
                moved.parent.mkdir(exist_ok=True)
                os.rename(f"{new}/", moved)  # noqa: PTH104 (with the slash, it fails on a peer's link)
            else:
                new.rmdir()
        with suppress(FileExistsError):
            new.symlink_to(os.path.relpath(old.resolve(), new.parent.resolve()))
            # A checkpoint may have a path through this link in a variable, so a new host needs the link too.
            note(Write(str(new.absolute()), in_training=False, replaces=True, is_owned=True))
            note(Directory(str(new.absolute()), "new", is_created=True))  # what lies below is the run's
            logger.info(f"outlast: {new} is now a link to {old}, with which the run began")
        for source in sorted(moved.rglob("*")):
            with suppress(FileExistsError, NotADirectoryError):
                if source.is_dir() and not source.is_symlink():
                    (old / source.relative_to(moved)).mkdir()
                else:
                    _move_file(source, old / source.relative_to(moved))
        if not new.is_dir():
            return


def _move_file(source: Path, target: Path) -> None:
    """Move a file, unless its target exists. Without peers, a log that the script holds open then continues that."""
    try:
        target.touch(exist_ok=False)  # a peer may be moving its own file there
    except FileExistsError:
        if launch_context.is_only_group and target.is_file() and source.is_file() and not source.is_symlink():
            flush_files()
            hand_over(source.resolve(), target, is_in_place=False)
        return
    # After a link and a deletion, Linux would list an open file under its old name, so no checkpoint would flush it.
    source.replace(target)


def _places(trainer: Any) -> Iterator[tuple[Any, str]]:
    """Yield the objects and attributes that determine where a trainer writes."""
    if not hasattr(trainer, "fit_loop"):
        yield (trainer.args, "output_dir") if hasattr(trainer, "args") else (trainer.config, "dump_folder")
        return
    yield trainer, "_default_root_dir"
    for each in trainer.loggers:
        yield from ((each, name) for name in ("_root_dir", "_save_dir", "_name", "_version"))
    yield from ((callback, "dirpath") for callback in trainer.checkpoint_callbacks)


def _directories(trainer: Any) -> Iterator[Path]:
    """Yield the local directories that `_places` name."""
    for owner, name in _places(trainer):
        value = getattr(owner, name, None)
        if isinstance(value, str | Path) and name not in ("_name", "_version") and "://" not in str(value):
            yield (path := Path(value))
            if name == "_root_dir":  # of a CSV or TensorBoard logger
                for part in (vars(owner).get("_name"), vars(owner).get("_version")):
                    yield (path := path / (part if isinstance(part, str) else ""))
