"""Reading the state of a host's files, from which `selection` chooses the outputs."""

import errno
import os
import stat
import tempfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from outlast.outputs.history import History
from outlast.outputs.journal import Journal
from outlast.outputs.names import (
    LOGS,
    RUN_FILES,
    RUN_LOGS,
    SHARED_MEMORY,
    Namer,
    parent_of,
    path_of,
    root_of,
    upwards,
)
from outlast.outputs.records import FileVersion
from outlast.outputs.selection import Disk, LocalFile, is_foreign, select_outputs
from outlast.utils.files.download_caches import download_caches

_NO_SUCH_FILE = (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ENAMETOOLONG, errno.ELOOP)
"""The errors of a path that the program can't have written. Any other must not pass for a deletion."""


def scan(journal: Journal, history: History) -> Disk:
    """Return the state of the files that the program may have written. This takes one `lstat` for each."""
    namer = Namer(journal)
    paths = {*history.written, *history.adopted}
    paths.update(str(path_of(journal, name)) for name in history.downloaded_s)
    for directory in history.new_dirs:
        paths.update(_entries(directory, skipped_prefixes=(".",)))
    for directory in history.checkpoints:
        paths.update(_files_below(directory))
    if journal.is_private:
        paths.update(path for path in _files_below(journal.cwd) if not path.endswith(".pyc"))
    shared_dirs = _shared_dirs(journal)
    files = _files(paths, namer, history, shared_dirs)
    named = {*history.caches, *history.checkpoints, *history.launch.lost, *history.launch.deleted}
    return Disk(
        files=files,
        run_files=_run_files(journal),
        neighbors=_neighbors(journal, history, namer, files, shared_dirs),
        names={path: namer.name_of(path) for path in named},
        shared_dirs=shared_dirs,
    )


def find_logs(journal: Journal, history: History) -> dict[str, LocalFile]:
    """Return the logs among the outputs by name, without looking at the program's other files."""
    disk = Disk(_files(history.logs, Namer(journal), history, _shared_dirs(journal)), _run_files(journal))
    return {name: file for name, file in select_outputs(history, disk).outputs.items() if file.is_log}


def find_outputs(journal: Journal, history: History, paths: Collection[str]) -> dict[str, LocalFile]:
    """Return the outputs among some of the program's files by name, without looking at the others."""
    files = _files(paths, Namer(journal), history, _shared_dirs(journal))
    return select_outputs(history, Disk(files)).outputs if files else {}


def traceless_paths(history: History, disk: Disk) -> set[str]:
    """Return the paths that `tempfile` has chosen and the program has deleted, if nothing of them is in the store."""
    if not (deleted := history.launch.deleted_unique):
        return set()
    stored = {above for name in history.transfers for above in upwards(name)}
    return {path for path in deleted if disk.names[path] not in stored and not os.path.lexists(path)}


def _shared_dirs(journal: Journal) -> set[str]:
    home = os.path.expanduser("~")  # noqa: PTH111 (never raises)
    return {"", *upwards(journal.cwd), home, tempfile.gettempdir(), SHARED_MEMORY}


def _files(paths: Collection[str], namer: Namer, history: History, shared_dirs: set[str]) -> list[LocalFile]:
    directories = {above for directory in {*map(parent_of, paths)} for above in upwards(directory)}
    private_dirs = {*filter(_is_private_dir, (directories & history.named_dirs) - shared_dirs)}
    found = (_describe(path, namer.name_of(path), path in history.logs) for path in sorted(paths))
    return [file._replace(is_private=True) if root_of(file.path, private_dirs) else file for file in found if file]


def _is_private_dir(path: str) -> bool:
    with suppress(OSError, ValueError):
        return _is_private(Path(path).stat())
    return False


def _is_private(status: os.stat_result) -> bool:
    return not status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def _run_files(journal: Journal) -> list[LocalFile]:
    found = list[LocalFile | None]()
    for pattern in RUN_FILES:
        for path in Path(journal.run_dir).glob(pattern):
            name = f"{LOGS}/{path.name}" if pattern.startswith("logs/") else str(path.relative_to(journal.run_dir))
            found.append(_describe(str(path), name, pattern in RUN_LOGS))
    return [file for file in found if file and not file.is_link]


def _neighbors(
    journal: Journal, history: History, namer: Namer, files: list[LocalFile], shared_dirs: set[str]
) -> list[LocalFile]:
    """Return the other files and the other directories that lie beside the program's, or in its working directory."""
    caches = [os.path.realpath(Path(journal.cwd, each)) for each in download_caches().values()]
    consoles = [os.path.realpath(f"/proc/self/fd/{number}") for number in (1, 2)]
    explained = {journal.run_dir, os.path.realpath(journal.store), *consoles, *caches, *history.caches}
    names = {*map(namer.name_of, explained), *history.transfers, *(file.name for file in files)}
    names |= {above for directory in {*map(parent_of, names)} for above in upwards(directory)}

    paths = {file.path for file in files}
    directories = {*map(parent_of, paths), *map(parent_of, history.checkpoints), *history.named_dirs}
    directories |= {above for cache in caches for above in upwards(cache) if above.startswith(journal.cwd)}
    directories = {each for each in directories - shared_dirs if not root_of(each, explained - {*upwards(journal.cwd)})}
    found = list[LocalFile | None]()
    for directory in sorted({journal.cwd, *directories}):
        for path in _entries(directory, skipped_prefixes=(".", "_")):
            if path not in paths and (name := namer.name_of(path)) not in names:
                found.append(_describe(path, name, may_be_directory=True))
    return [file for file in found if file]


def _describe(path: str, name: str, is_log: bool = False, may_be_directory: bool = False) -> LocalFile | None:
    """Return the state of a file, of a symbolic link or, if that is allowed, of a directory that isn't empty."""
    try:
        status = os.lstat(path)
    except ValueError:  # the program has tried to write a path with a null byte
        return None
    except OSError as e:
        if e.errno in _NO_SUCH_FILE:
            return None
        raise
    is_link = stat.S_ISLNK(status.st_mode)
    if not (stat.S_ISREG(status.st_mode) or is_link or (may_be_directory and _entries(path))):
        return None
    version = FileVersion(status.st_size, status.st_mtime_ns)
    return LocalFile(path, name, version, status.st_ctime_ns, is_log, is_link, _is_private(status))


def _entries(directory: str, skipped_prefixes: tuple[str, ...] = ()) -> list[str]:
    with suppress(OSError):
        names = os.listdir(directory)
        return [f"{directory.removesuffix('/')}/{name}" for name in names if not name.startswith(skipped_prefixes)]
    return []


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


def version_of(path: Path | str) -> FileVersion | None:
    """Return a file's size and modification time, or None if there is no such file."""
    with suppress(OSError):
        status = Path(path).stat()
        return FileVersion(status.st_size, status.st_mtime_ns)
    return None


def files_in(path: Path) -> list[Path]:
    """Return the files below a directory, or the path itself if it is a file."""
    return [each for each in (path, *path.rglob("*")) if each.is_file()]
