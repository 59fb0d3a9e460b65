"""Creation of a file by exactly one of several processes, which may be on several hosts. Imports no torch.

This is how a process claims something, or proposes a value that all must share. The file is written under a hidden
name and then published, so the losers read all of the winner's data. `outlast.utils.files.owner_death` says when a
claim may be taken over.

Code that uses a store calls `RemoteFS.create`, which comes here for a directory, and makes a conditional write in a
bucket. A few protocols have no use for either:

- The users of a run directory and the writers of staging directories each create a file with a random name, and then
  look for the others' files. Several of them may be admitted, and a dead one's file is removed without a race.
- A store's lease is overwritten, because it must also work where writes can't be conditional. It only saves work.
- The marker of an alert needs no contents. It is created in place, so that it also counts on a full disk.
"""

import contextlib
import os
from pathlib import Path

from outlast.utils.files.atomic_fs import move, refresh, staging_dir, sync, unique_suffix
from outlast.utils.files.own_writes import own_writes


def create_exclusive(
    path: Path, data: bytes, *, mode: int = 0o666, needs_links: bool = False, is_durable: bool = True
) -> bool:
    """Create a file and its directories unless the file exists, and return whether this call has created it.

    The complete file is published with a hard link, which is atomic and exclusive even on NFS.

    Args:
        path: The file.
        data: Its contents.
        mode: Its permissions, to which the umask applies.
        needs_links: Whether to fail on a file system without hard links, such as a mounted bucket. Otherwise the file
            is written in place there, and two hosts may both succeed.
        is_durable: Whether the file must survive a crash of this host. A sync can take long during a checkpoint.

    Raises:
        OSError: The file can't be written.
    """
    refresh(path.parent)  # another host may have removed the file
    if path.exists():
        return False
    path.parent.mkdir(parents=True, exist_ok=True)
    staged = path.with_name(f".{path.name}.{unique_suffix()}")
    try:
        _write_new_file(staged, data, mode, is_durable)
        try:
            _link(staged, path)
        except OSError as e:
            if needs_links or isinstance(e, FileExistsError):
                raise
            _write_new_file(path, data, mode, is_durable)  # a mounted bucket publishes a file when it is closed
        if is_durable:
            sync(path.parent)
    except FileExistsError:
        return False
    finally:
        staged.unlink(missing_ok=True)
    return True


@own_writes()
def create_with_directory(path: Path, text: str) -> None:
    """Create a directory with one file in it, unless a directory with any contents is there already.

    The two appear together, for records whose readers take the directory as proof of the file. Read the file to learn
    which process was first.

    Raises:
        OSError: The file can't be written.
    """
    with staging_dir(path.parent) as staged:
        (staged / path.name).write_text(text)
        with contextlib.suppress(OSError):  # another process was first
            move(staged, path.parent)


def _link(staged: Path, path: Path) -> None:
    """Give a new file a second name. Raise `FileExistsError` only if another file has that name."""
    try:
        os.link(staged, path)
    except FileExistsError:
        # NFS also reports this error if the link was made but the reply was lost. Opening bypasses its cache.
        with staged.open("rb") as file:
            if os.fstat(file.fileno()).st_nlink != 2:
                raise


def _write_new_file(path: Path, data: bytes, mode: int, is_durable: bool) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        try:
            file.write(data)
            file.flush()
            if is_durable:
                os.fsync(file.fileno())
        except OSError:
            path.unlink(missing_ok=True)
            raise
