"""The copy of a framework's checkpoint from which a run has started. Imports no torch.

RUN/starting_point/record.json    a `StartingCheckpoint`, of which the store has a copy; see `startup_files`
RUN/starting_point/copy/NAME      the checkpoint, which is a file or a directory
STORE/startup/checkpoint/HASH     each of its files
"""

import hashlib
import json
import os
import shutil
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self, cast

import xxhash

from outlast.config.store_urls import is_folder
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.startup_files import DIRECTORY, STARTING_POINT
from outlast.errors import ConfigError
from outlast.utils.files import bounded_json
from outlast.utils.files.atomic_fs import write_atomic
from outlast.utils.files.file_lock import file_lock
from outlast.utils.files.own_writes import own_writes
from outlast.utils.messages.log import logger

LOCAL_DIR, _RECORD = STARTING_POINT.split("/")
STORED_DIR = f"{DIRECTORY}/checkpoint"
_COPY = "copy"


@dataclass(frozen=True)
class StartingCheckpoint:
    """The record of a run's starting point. The methods' `directory` is, or will become, `RUN/starting_point`.

    Attributes:
        source: The path or URL that the script has named, or None if the run has started without a checkpoint.
        version: The `version_of` that path when it was copied.
        files: Each path in the copy -> its size in bytes and its hash. Without any, each process loads the source.
    """

    source: str | None = None
    version: str = ""
    files: Mapping[str, tuple[int, str]] = field(default_factory=dict)

    @classmethod
    def parse(cls, data: bytes, where: str | Path) -> Self:
        """Return the record in a file's contents, or raise `ConfigError` if it is damaged."""
        try:
            values = bounded_json.loads(data)
            files = {name: (int(size), str(digest)) for name, (size, digest) in values["files"].items()}
            if any({"", ".", ".."} & {*name.split("/")} or not digest.isalnum() for name, (_, digest) in files.items()):
                raise ValueError("a file lies outside the checkpoint")
            return cls(values["source"] and str(values["source"]), str(values["version"]), files)
        except (ValueError, KeyError, TypeError, AttributeError) as e:
            raise ConfigError(
                f"{where} is damaged ({e}): delete it, and give the script the checkpoint from which the run has "
                "started, if it had one"
            ) from None

    @classmethod
    def read(cls, directory: Path) -> Self | None:
        """Return the record in a directory, if it has one."""
        file = directory / _RECORD
        return cls.parse(file.read_bytes(), file) if file.exists() else None

    @classmethod
    @own_writes()
    def copy_of(cls, source: str | None, directory: Path) -> Self:
        """Copy a checkpoint into an empty directory, unless it is missing or a remote directory. Return its record."""
        if not source:
            return cls()
        (copy := directory / _COPY).mkdir()
        destination = copy / Path(os.path.normpath(Path(source).absolute())).name
        if Path(source).is_dir():
            shutil.copytree(source, destination, copy_function=_link_or_copy)
        elif not is_folder(source):
            _download_if_file(source, destination)
        elif Path(source).expanduser().is_file():  # no link, because Lightning may overwrite the file in place
            shutil.copyfile(Path(source).expanduser(), destination)
        files = {str(file.relative_to(copy)): _describe(file) for file in copy.rglob("*") if file.is_file()}
        return cls(source, version_of(source), files)

    def write(self, directory: Path) -> str:
        """Write this record into a directory, and return the file's name."""
        write_atomic(directory / _RECORD, json.dumps(asdict(self), indent=1) + "\n")
        return _RECORD

    def path(self, directory: Path) -> str | None:
        """Return the path that the framework must load, if any."""
        return str(directory / _COPY / Path(min(self.files)).parts[0]) if self.files else self.source

    def missing_from(self, store: str) -> list[str]:
        """Return the files that a store lacks. The driver's errors propagate."""
        sizes = RemoteFS(store).files(STORED_DIR) if self.files else {}
        return [name for name, (size, _) in self.files.items() if sizes.get(self._stored_name(name)) != size]

    def upload(self, directory: Path, store: str, turn_s: float) -> bool:
        """Upload the files that a store lacks, and return whether it has all. The driver's errors propagate.

        Another process of this directory may be doing the same. If `turn_s` is 0, leave the upload to it. Otherwise
        wait that many seconds for it.
        """
        with file_lock(directory / ".sending.lock", turn_s) as is_held:
            if not (is_held or turn_s):
                return False
            if missing := self.missing_from(store):
                logger.info(f"uploading {self._describe_transfer()}, to {store}")
                RemoteFS(store).put_files({self._stored_name(name): directory / _COPY / name for name in missing})
        return True

    def download(self, directory: Path, store: str) -> None:
        """Download the files that a directory lacks. The driver's errors propagate.

        Raises:
            ConfigError: A stored file is damaged.
        """
        logger.info(f"downloading {self._describe_transfer()}, from {store}")
        for name, expected in self.files.items():
            file = directory / _COPY / name
            if file.exists() and _describe(file) == expected:  # from an attempt that has failed
                continue
            RemoteFS(store).get(self._stored_name(name), file)
            if _describe(file) != expected:
                raise ConfigError(
                    f"{store}/{self._stored_name(name)} is damaged: replace it with {name} of the checkpoint from "
                    f"which the run has started, {self.source}"
                )

    def _stored_name(self, name: str) -> str:
        return f"{STORED_DIR}/{self.files[name][1]}"

    def _describe_transfer(self) -> str:
        num_bytes = sum(size for size, _ in self.files.values())
        return f"{self.source} ({num_bytes / 1e6:,.1f} MB), the run's starting point"


def version_of(source: str | None) -> str:
    """Return a value that changes when a local checkpoint is replaced."""
    return str(Path(source).stat().st_mtime_ns) if source and Path(source).exists() else ""


def _download_if_file(url: str, destination: Path) -> None:
    parent, _, name = url.rpartition("/")
    remote = RemoteFS(parent)
    try:
        is_file = remote.size(name) is not None
    except Exception:  # the framework reports the problem when it loads that URL
        return
    if is_file:
        remote.get(name, destination)


def _describe(file: Path) -> tuple[int, str]:
    with file.open("rb") as data:
        return file.stat().st_size, hashlib.file_digest(data, cast(Any, xxhash.xxh3_128)).hexdigest()


def _link_or_copy(source: str, destination: str) -> None:
    """Hard-link a file, or copy it if that isn't possible."""
    try:
        os.link(os.path.realpath(source), destination)
    except OSError:
        shutil.copy2(source, destination)
