"""The places in which a host holds a program's files while they aren't at their paths.

    RUN/written/aside/NAME       a file as it was before the current start; the directory exists until that has a step
    RUN/written/arrived/NAME     a file as it was on that start's arrival, which code that runs again has changed
    RUN/written/undone/NAME      a file from after the checkpoint that the run has returned to, until it has finished
    RUN/written/original/NAME    a file as the first start saw it, which the program has since replaced
    RUN/written/kept/HASH        a version that a manifest names, which the program has since replaced
    RUN/written/elsewhere/KEY    a link to a directory with those five, for the files of another file system

Files get there by renaming or linking. So a large one is never copied, and a kill leaves each in one of its places.
"""

import errno
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Literal

import xxhash

from outlast.config.context.rank_plan import OutputLocation
from outlast.launch.outputs.names import ASIDE_PREFIX, path_of
from outlast.utils.files.atomic_fs import unique_suffix
from outlast.utils.files.open_files import FileId, file_id, files_with_writers

SMALL_BYTES = 1 << 20
"""A file of up to this size is copied instead of linked, and its hash is always checked."""

Area = Literal["aside", "arrived", "undone", "original", "kept"]


class FileStorage:
    """Moves files between their paths and the areas of a run directory. Call its methods inside `own_writes`.

    Args:
        location: The run directory and the working directory.
        created_dirs: Returns the directories that the program has created. It may delete them, so they hold no area.

    Attributes:
        aside: That area's directory in the run directory.
        arrival_marker: A file with the number of the training at which the current start has arrived, if any.
        open_elsewhere: The paths that ranks on other hosts hold open for writing, as of the last arrival.
    """

    def __init__(self, location: OutputLocation, created_dirs: Callable[[], Collection[str]] = tuple) -> None:
        self._location = location
        self._created_dirs = created_dirs
        self._root = Path(location.run_dir, "written")
        self.aside = self._root / "aside"
        self.arrival_marker = self._root / "arrival"
        self.open_elsewhere = list[str]()

    def open_files(self) -> set[FileId]:
        """Return the files that must be refilled in place, because a process can write them through a descriptor."""
        return files_with_writers() | {id for path in self.open_elsewhere if (id := file_id(Path(path)))}

    @property
    def is_returning(self) -> bool:
        """Whether the launcher has put the run's files aside for a start that hasn't made a step yet."""
        return self.aside.exists()

    def begin_return(self) -> None:
        """Make `is_returning` true."""
        self.arrival_marker.unlink(missing_ok=True)
        self.aside.mkdir(parents=True, exist_ok=True)

    def find(self, area: Area, name: str) -> Path | None:
        """Return the file that an area has under a name, if any."""
        return next((place for root in self._roots() if os.path.lexists(place := root / area / name)), None)

    def files_in(self, area: Area) -> dict[str, Path]:
        """Return all files of an area by name."""
        found = dict[str, Path]()
        for root in self._roots():
            found |= {str(path.relative_to(root / area)): path for path in _files_below(root / area)}
        return found

    def move(self, path: Path, area: Area, name: str) -> None:
        """Rename a file or a directory into an area. What that has under the name already is replaced or extended."""
        self._store(path, area, name, _merge)

    def copy(self, path: Path, area: Area, name: str, may_link: bool = True) -> None:
        """Give an area a file's present contents, and leave the file where it is."""
        self._store(path, area, name, partial(duplicate, may_link=may_link))

    def put_back(self, area: Area, open_files: Collection[FileId] = ()) -> None:
        """Move an area's files to their paths. Those of some open files that are in the way are refilled."""
        for root in self._roots():
            for place in _entries(root / area):
                self._put_back(place, place.name, open_files)

    def end_return(self) -> None:
        """Make `is_returning` false, and move whatever is still aside to the undone files."""
        for root in reversed(self._roots()):  # the run directory comes last
            for area in ("arrived", "aside"):
                with suppress(FileNotFoundError):
                    _merge(root / area, root / "undone")

    def remove_empty_directories(self) -> None:
        """Remove what is left of the undone files, and the directories on other file systems that hold nothing."""
        if not self.files_in("undone"):
            shutil.rmtree(self._root / "undone", ignore_errors=True)
        for link in _entries(self._root / "elsewhere"):
            if not any(_files_below(link.readlink())):
                shutil.rmtree(link.readlink(), ignore_errors=True)
                link.unlink()

    def _put_back(self, place: Path, name: str, open_files: Collection[FileId]) -> None:
        path = path_of(self._location, name)
        # An area also has the directories above its files, and one of those may be a link or a mount point.
        if is_directory(place) and path.is_dir():
            for entry in _entries(place):
                self._put_back(entry, f"{name}/{entry.name}", open_files)
            place.rmdir()
        elif place.is_file() and file_id(path) in open_files and file_id(path) != file_id(place):
            refill(path, place, place.stat().st_size)
            place.unlink()
        else:
            if os.path.lexists(path):
                self.move(path, "undone", name)
            move_file(place, path)

    def _store(self, path: Path, area: Area, name: str, transfer: Callable[[Path, Path], None]) -> None:
        """Transfer a file into the area that is on its file system. A bind mount shows only in the attempt."""
        for root in self._roots():
            try:
                return transfer(path, root / area / name)
            except OSError as e:
                if e.errno != errno.EXDEV:
                    raise
        return transfer(path, self._new_root(path) / area / name)

    def _roots(self) -> list[Path]:
        return [self._root, *(link.readlink() for link in _entries(self._root / "elsewhere"))]

    def _new_root(self, path: Path) -> Path:
        """Return a hidden directory beside a file, or else beside the directories that the program has created."""
        created = self._created_dirs()
        parent = next(each for each in path.parents if str(each) not in created)
        root = parent / f"{ASIDE_PREFIX}{_short_hash(self._location.run_dir)}"
        link = self._root / "elsewhere" / _short_hash(str(root))
        link.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):
            link.symlink_to(root)
        root.mkdir(mode=0o700, exist_ok=True)
        return root


def duplicate(source: Path, target: Path, may_link: bool = True) -> None:
    """Give a path the contents of a file atomically, as a hard link if that is large and the disk has those.

    Raises:
        OSError: A large file is on another file system, or the disk has failed.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    staged = target.with_name(f".{unique_suffix()}")
    try:
        if not (may_link and source.lstat().st_size > SMALL_BYTES and _link(source, staged)):
            shutil.copy2(source, staged, follow_symlinks=False)
        staged.replace(target)
    finally:
        staged.unlink(missing_ok=True)


def copy_out(place: Path, path: Path) -> None:
    """Give a path the contents of an area's file, which may have been downloaded to another file system."""
    try:
        duplicate(place, path)
    except OSError:
        duplicate(place, path, may_link=False)


def move_file(source: Path, target: Path) -> None:
    """Rename a file or a directory, or else copy it. A small file's copy may be on another file system."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.move(source, target)


def refill(path: Path, source: Path, num_bytes: int) -> None:
    """Give a file the first bytes of another in place. It never gets shorter than that, since it may be mapped."""
    with source.open("rb") as reader, path.open("r+b") as writer:
        while data := reader.read(min(SMALL_BYTES, num_bytes - reader.tell())):
            writer.write(data)
        writer.truncate(num_bytes)
    status = source.stat()
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def is_directory(path: Path) -> bool:
    """Return whether a path is a directory, and not a link to one."""
    return path.is_dir() and not path.is_symlink()


def _link(source: Path, target: Path) -> bool:
    try:
        os.link(source, target)
    except OSError as e:
        if e.errno == errno.EXDEV:
            raise
        return False
    return True


def _merge(source: Path, target: Path) -> None:
    """Rename a file or a directory. If both are directories, the target keeps its other entries."""
    if is_directory(source) and is_directory(target):
        for entry in _entries(source):
            _merge(entry, target / entry.name)
        source.rmdir()
        return
    if is_directory(target):
        shutil.rmtree(target)
    elif is_directory(source):
        target.unlink(missing_ok=True)
    target.parent.mkdir(parents=True, exist_ok=True)
    source.rename(target)
    source.unlink(missing_ok=True)  # `rename` does nothing if both are links to one file


def _entries(directory: Path) -> list[Path]:
    with suppress(FileNotFoundError):
        return [*directory.iterdir()]
    return []


def _files_below(directory: Path) -> Iterator[Path]:
    for entry in _entries(directory):
        if is_directory(entry):
            yield from _files_below(entry)
        else:
            yield entry


def _short_hash(text: str) -> str:
    return xxhash.xxh3_64_hexdigest(os.fsencode(text))
