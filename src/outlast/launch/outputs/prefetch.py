"""The large outputs that a follower downloads ahead, so that its peers needn't wait for them if it becomes the leader.

    RUN/written/HOST.prefetched/HASH    an output with that hash

They aren't among the program's files until then, because a follower's code must not find them changing.
"""

import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.index import hash_output
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.records import OutputVersion

MIN_BYTES = 4 << 20
"""A smaller file is downloaded only when it is needed."""


def prefetch(journal: Journal, needed: Mapping[str, OutputVersion], is_cancelled: Callable[[], bool]) -> None:
    """Download the large ones among some outputs, and discard all others. The driver's errors propagate."""
    directory = _directory(journal)
    large = {name: version for name, version in needed.items() if version.hash and version.num_bytes >= MIN_BYTES}
    hashes = {version.hash for version in large.values()}
    for file in [*directory.glob("*")]:
        if file.name not in hashes:
            file.unlink()
    remote = RemoteFS(f"{journal.store}/outputs", is_cancelled)
    for name, version in large.items():
        has_space = shutil.disk_usage(journal.run_dir).free > 2 * version.num_bytes
        if has_space and not prefetched_file(journal, version):
            directory.mkdir(exist_ok=True)
            remote.get_files({name: directory / "0"}, str)
            (directory / "0").rename(directory / hash_output(directory / "0"))  # the leader may have replaced it


def prefetched_file(journal: Journal, version: OutputVersion) -> Path | None:
    """Return the file with an output's contents, if this host has downloaded it ahead."""
    file = _directory(journal) / version.hash
    return file if version.hash.isalnum() and file.is_file() else None


def discard_prefetched(journal: Journal) -> None:
    """Delete all files that this host has downloaded ahead."""
    shutil.rmtree(_directory(journal), ignore_errors=True)


def _directory(journal: Journal) -> Path:
    return journal.file.with_suffix(".prefetched")
