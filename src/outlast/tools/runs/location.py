"""The place that a command is given: a run's store or its directory, and the files in it."""

import argparse
import re
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from outlast.config.store_urls import absolute_location, check_store, is_folder
from outlast.core.store.client.remote_fs import RemoteFS, explain_read_errors
from outlast.core.store.event_sync import source_of
from outlast.errors import DataError
from outlast.utils.messages.cli_args import Parser
from outlast.utils.messages.plain_text import single_line

MAX_PARALLEL_REQUESTS = 16
MAX_SUBDIRECTORIES = 64
"""A directory with more is taken for a dataset, unless a sample of `NUM_SAMPLED` of them holds a run."""
NUM_SAMPLED = 16
EVENT_FILE = re.compile(r"(?:trainings/(\d+)/)?events/((?:g\d+|launch|branch)(?:\.[\w-]+)*)\.jsonl")
"""Matches an event log or a chunk, and captures the number of a later training and the file's stem."""
_IDENTITY_FILES = ("run.json", "run_id")


@dataclass(frozen=True)
class RunLocation:
    """A run's store or directory, as it was when it was listed.

    Attributes:
        address: Its URL or absolute path.
        files: The size in bytes of each file below it, by relative path.
    """

    address: str
    files: dict[str, int]

    @classmethod
    def at(cls, address: str) -> "RunLocation":
        """List a location, which needn't hold a run. Raise `StorageError` if it can't be read."""
        with explain_read_errors(address):
            return cls(address, RemoteFS(address).files())

    @property
    def remote(self) -> RemoteFS:
        """The file operations below this location."""
        return RemoteFS(self.address)

    @property
    def has_run(self) -> bool:
        """Whether a run has written here."""
        return any(map(EVENT_FILE.fullmatch, self.files)) or all(name in self.files for name in _IDENTITY_FILES)

    @property
    def is_run_dir(self) -> bool:
        """Whether this is a run directory, whose event logs aren't cut into chunks as a store's are."""
        logs = map(Path, filter(EVENT_FILE.fullmatch, self.files))
        return is_folder(self.address) and any(source_of(log) == log.stem for log in logs)


def make_parser(command: str, description: str, epilog: str | None = None) -> Parser:
    """Return the parser of a command that takes one run."""
    parser = Parser(f"outlast {command}", description=description, epilog=epilog, allow_abbrev=False)
    parser.add_argument("run", metavar="RUN", help="the URL or directory of the run's store, or its run directory")
    return parser


def add_json_option(parser: argparse.ArgumentParser) -> None:
    """Add `--json` to a command's options."""
    parser.add_argument("--json", action="store_true", help="print JSON, for scripts")


def normalize(name: str, address: str) -> str:
    """Return a URL or an absolute path without a final slash. Raise `UserError` if it is unusable."""
    check_store(name, address)
    if not address or (is_folder(address) and not Path(address).expanduser().is_dir()):
        raise DataError(
            f"{address or repr(address)}: no such directory; expected a directory or a URL like s3://bucket"
        )
    return absolute_location(address).rstrip("/") or "/"


def find_run(address: str) -> RunLocation:
    """Return the run at an address that the user has given.

    Raises:
        UserError: There is none, or it can't be read.
    """
    address = normalize("RUN", address)
    later = re.fullmatch(r"(.+)/trainings/\d+", address)  # only the first has the launchers' events
    if later and RunLocation.at(later[1]).has_run:
        raise DataError(f"{address} is only one training of a program: name the whole run, {later[1]}")
    with explain_read_errors(address):  # first, because the address may be that of a huge bucket or directory
        has_events = bool(RemoteFS(address).files("events"))
    if (has_events or _has_identity(address)) and (location := RunLocation.at(address)).has_run:
        return location
    raise DataError(
        f"{address} holds no run: expected a run's store or directory; `outlast ls` lists those below a prefix"
    )


def _has_identity(address: str) -> bool:
    with explain_read_errors(address):
        try:
            return bool(RemoteFS(address).read("run_id", 1))
        except FileNotFoundError:
            return False


def find_runs(prefix: str, max_depth: int) -> list[str]:
    """Return the addresses at or below a prefix that hold a run, at most `max_depth` directories down.

    Raises:
        StorageError: The prefix can't be read.
    """
    remote = RemoteFS(prefix)

    def inspect(directory: str) -> list[str] | None:
        """Return the directories to search next, or None if this one holds a run."""
        try:
            children = {PurePosixPath(child).name: child for child in remote.directories(directory)}
        except FileNotFoundError:  # an empty prefix
            return []
        except PermissionError:
            if not directory:
                raise
            return []
        if "events" in children:
            events = (name.removeprefix(directory).lstrip("/") for name in remote.files(children["events"]))
            if any(map(EVENT_FILE.fullmatch, events)):
                return None
        return [child for name, child in children.items() if not name.startswith(".")]

    def search(level: list[str], depth: int) -> list[str]:
        """Return the runs in some directories, and at most `depth` levels below them."""
        results = dict(zip(level, in_parallel(inspect, level), strict=True))
        found = [directory for directory, children in results.items() if children is None]
        below = list[str]()
        for directory, children in results.items():
            if not (children and depth):
                continue
            is_large = directory and len(children) > MAX_SUBDIRECTORIES
            if is_large and not search(children[:: len(children) // NUM_SAMPLED], depth - 1):
                text = f"skipped {prefix}/{directory}, which seems to be a dataset; to search it, name it as PREFIX"
                print(single_line(f"outlast: {text}"), file=sys.stderr)
            else:
                below += children
        return found + search(below, depth - 1) if below else found

    with explain_read_errors(prefix):
        if not (runs := search([""], max_depth)):
            remote.check_bucket()
    return sorted(f"{prefix}/{directory}".rstrip("/") for directory in runs)


def in_parallel[T, R](call: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Return the results of a call for all items, in their order. After an error or Ctrl-C, no further call begins."""
    executor = ThreadPoolExecutor(MAX_PARALLEL_REQUESTS)
    try:
        return list(executor.map(call, items))
    finally:
        executor.shutdown(cancel_futures=True)
