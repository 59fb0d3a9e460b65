"""Reading the state of a host's files, from which `selection` chooses the outputs."""

import errno
import os
import stat
import tempfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from outlast.launch.outputs.history import History
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import (
    LOGS,
    RUN_FILES,
    RUN_LOGS,
    SHARED_MEMORY,
    Namer,
    parent_of,
    path_string_of,
    root_of,
    upwards,
)
from outlast.launch.outputs.records import FileVersion
from outlast.launch.outputs.selection import Disk, LocalFile, is_foreign, select_outputs

CACHE_TAG = "CACHEDIR.TAG"
"""The file by which a program declares a directory a cache, as huggingface_hub does for any `cache_dir`."""
_NO_SUCH_FILE = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENAMETOOLONG, errno.ELOOP)
"""The errors of a path that the program can't have written. Any other must not pass for a deletion."""


def scan(journal: Journal, history: History) -> Disk:
    """Return the state of the files that the program may have written. This takes one `lstat` for each."""
    paths = history.paths
    paths.update(path_string_of(journal, name) for name in history.downloaded_s)
    for directory in history.checkpoints:
        paths.update(_files_below(directory))
    namer = Namer(journal)
    named = {*history.caches, *history.checkpoints, *history.launch.lost, *history.launch.deleted}
    disk = _read(journal, history, paths)

    def existing(candidates: Collection[str]) -> list[str]:
        return [namer.name_of(path) for path in candidates if os.path.lexists(path) and not namer.is_excluded(path)]

    return replace(
        disk,
        run_files=run_files(journal),
        skipped=existing(history.skipped | history.nearby),
        suspects=existing([path for path in history.suspects - paths if not _is_private_path(path)]),
        names={path: namer.name_of(path) for path in named | {*disk.caches}},
    )


def find_logs(journal: Journal, history: History) -> dict[str, LocalFile]:
    """Return the logs among the outputs by name, without looking at the program's other files."""
    disk = replace(_read(journal, history, history.logs), run_files=run_files(journal))
    return {name: file for name, file in select_outputs(history, disk).outputs.items() if file.is_log}


def find_outputs(journal: Journal, history: History, paths: Collection[str]) -> dict[str, LocalFile]:
    """Return the outputs among some of the program's files by name, without looking at the others."""
    return select_outputs(history, _read(journal, history, paths)).outputs if paths else {}


def traceless_paths(history: History, disk: Disk) -> set[str]:
    """Return the paths that `tempfile` has chosen and the program has deleted, if nothing of them is in the store."""
    if not (deleted := history.launch.deleted_unique):
        return set()
    stored = {above for name in history.transfers for above in upwards(name)}
    return {path for path in deleted if disk.names[path] not in stored and not os.path.lexists(path)}


def shared_dirs(journal: Journal) -> set[str]:
    """Return the directories that hold all sorts of files, such as the working directory."""
    home = os.path.expanduser("~")  # noqa: PTH111 (never raises)
    return {"", *upwards(journal.cwd), home, tempfile.gettempdir(), SHARED_MEMORY}


def tagged_caches(journal: Journal, directories: Collection[str]) -> set[str]:
    """Return the directories with a `CACHE_TAG` among some, and above those."""
    candidates = {above for directory in directories for above in upwards(directory)} - shared_dirs(journal)
    return {directory for directory in candidates if os.path.lexists(f"{directory}/{CACHE_TAG}")}


def _read(journal: Journal, history: History, paths: Collection[str]) -> Disk:
    """Return the state of some of the program's files."""
    namer = Namer(journal)
    paths = [path for path in paths if not namer.is_excluded(path)]
    shared = shared_dirs(journal)
    parents = {*map(parent_of, paths)}
    directories = {above for directory in parents for above in upwards(directory)}
    # `mkdtemp` and a library's login make directories private that hold results too.
    exempt = {above for path in (*history.model_dirs, *history.excluded) for above in upwards(path)} | shared
    own_dirs = {each for each in directories - exempt if root_of(each, history.new_dirs) or each in history.named_dirs}
    private_dirs = {*filter(_is_private_path, own_dirs)}
    found = (_describe(path, namer.name_of(path), path in history.logs) for path in sorted(paths))
    files = [file._replace(is_private=True) if root_of(file.path, private_dirs) else file for file in found if file]
    files = [_with_target(file, namer) if file.is_link else file for file in files]
    return Disk(files, caches=tagged_caches(journal, parents), shared_dirs=shared)


def _with_target(link: LocalFile, namer: Namer) -> LocalFile:
    return link._replace(target=namer.name_of(os.path.realpath(link.path)))


def _is_private_path(path: str) -> bool:
    with suppress(OSError, ValueError):
        return _is_private(Path(path).stat())
    return False


def _is_private(status: os.stat_result) -> bool:
    return not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def run_files(journal: Journal) -> list[LocalFile]:
    """Return the logs, profiles and samples in the run directory."""
    found = list[LocalFile | None]()
    for pattern in RUN_FILES:
        for path in Path(journal.run_dir).glob(pattern):
            name = f"{LOGS}/{path.name}" if pattern.startswith("logs/") else str(path.relative_to(journal.run_dir))
            found.append(_describe(str(path), name, pattern in RUN_LOGS))
    return [file for file in found if file and not file.is_link]


def _describe(path: str, name: str, is_log: bool = False) -> LocalFile | None:
    """Return the state of a file or of a symbolic link."""
    try:
        status = os.lstat(path)
    except ValueError:  # the program has tried to write a path with a null byte
        return None
    except OSError as e:
        if e.errno in _NO_SUCH_FILE:
            return None
        raise
    is_link = stat.S_ISLNK(status.st_mode)
    if not (stat.S_ISREG(status.st_mode) or is_link):
        return None
    version = FileVersion(status.st_size, status.st_mtime_ns)
    return LocalFile(path, name, version, status.st_ctime_ns, is_log, is_link, _is_private(status))


def _files_below(path: str) -> Iterator[str]:
    yield path
    for directory, _, names in os.walk(path):
        yield from (f"{directory}/{name}" for name in names)


def describe_file(path: Path) -> LocalFile | None:
    """Return the state of a file, without its name in the store, or None if there is no such file."""
    return _describe(str(path), "")


def has_foreign_file(path: Path, history: History) -> bool:
    """Return whether a path leads to a file for which `selection.is_foreign` holds."""
    file = describe_file(path.resolve() if path.is_symlink() else path)
    return bool(file and is_foreign(file, history))


def files_in(path: Path) -> list[Path]:
    """Return the files below a directory, or the path itself if it is a file."""
    return [each for each in (path, *path.rglob("*")) if each.is_file()]
