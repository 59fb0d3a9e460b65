"""The files that a group's ranks write on other disks than that of rank 0, when the group spans hosts.

Only rank 0's host has manifests and uploads files. At each checkpoint it copies the other disks' results among its kept
versions, and lists them in `Manifest.nodes`. On arrival, each of those disks gets its own back from there. Once the
script has ended, they are copied to their paths on rank 0's host, unless that has a file of the same name.

The launchers serve these files at the port of their liveness probes.
"""

import json
import os
import socket
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

from outlast.config.context.rank_plan import NodeDisk
from outlast.core.network.addresses import Endpoint
from outlast.core.network.connections import Dialer, receive_exactly
from outlast.core.network.keys import JobKey
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.names import Namer, path_of
from outlast.launch.outputs.records import Role, Write
from outlast.launch.outputs.redaction import is_redacted
from outlast.launch.outputs.restarts.capture import ManifestBuilder, is_private
from outlast.launch.outputs.restarts.manifest import RESULT_KINDS, Entry, Kind, hash_of_start, parse_entries
from outlast.launch.outputs.restarts.storage import SMALL_BYTES, FileStorage, duplicate, move_file

SERVICE = "node files"
CONNECT_S = 30.0
TIMEOUT_S = 600.0
"""The longest silence of a launcher, which may first have to hash or download a large file."""
_LENGTH_BYTES = 8


class NodeFileServer:
    """Answers the other hosts' requests in a launcher.

    Args:
        journal: The journal of this host's ranks.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._storage = FileStorage(journal)
        self._builder = ManifestBuilder(journal, self._storage, hashes_unordered=True)
        self._lock = threading.Lock()
        self._paths = dict[str, Path]()
        """The files of the last listing, by hash."""

    def serve(self, sock: socket.socket, arguments: Mapping[str, Any]) -> None:
        """Send a listing of this disk's results, or the version with a hash. An error only closes the connection."""
        with sock, suppress(OSError):
            sock.settimeout(TIMEOUT_S)
            if "hash" not in arguments:
                data = json.dumps(self._list(arguments["is_last"])).encode()
                sock.sendall(len(data).to_bytes(_LENGTH_BYTES) + data)
            elif file := self._open(arguments["hash"]):
                with file:
                    num_bytes = min(arguments["num_bytes"], os.fstat(file.fileno()).st_size)
                    sock.sendall(num_bytes.to_bytes(_LENGTH_BYTES))
                    if num_bytes:
                        sock.sendfile(file, count=num_bytes)
            else:
                sock.sendall(bytes(_LENGTH_BYTES))

    def _list(self, is_last: bool) -> dict[str, Entry]:
        """Return the entries of what training has written. Each start writes the rest again."""
        journal = self._journal
        with self._lock:
            if is_last:
                _note_unobserved_files(journal)
            history = journal.read()
            prepared_dirs = {*map(Namer(journal).name_of, history.prepared_dirs)}
            put_in_place = {*map(Namer(journal).name_of, history.renamed | history.tensor_files)}
            entries = dict[str, Entry]()
            for name, entry in self._builder.build().entries.items():
                if entry.kind in (*RESULT_KINDS, Kind.UNORDERED):
                    with suppress(FileNotFoundError):  # a thread of the script has just renamed or deleted it
                        is_public = name in put_in_place or not is_private(path_of(journal, name))
                        entries[name] = entry._replace(is_stored=is_public)
                elif entry.kind in (Kind.LINK, Kind.DIRECTORY) and name not in prepared_dirs:
                    entries[name] = entry
            self._paths = {entry.hash: path_of(journal, name) for name, entry in entries.items() if entry.hash}
        return entries

    def _open(self, hash: str) -> BinaryIO | None:
        """Open the version with a hash. A file of the last listing may be gone by now."""
        with suppress(FileNotFoundError):
            if path := self._find(hash):
                return path.open("rb")
        return None

    def _find(self, hash: str) -> Path | None:
        if not self._journal.store:
            return self._paths.get(hash) or self._storage.find("kept", hash)
        from outlast.launch.outputs.restarts.stored_versions import fetch_version  # it loads the code for stores

        return fetch_version(self._journal, self._storage, hash)


def _note_unobserved_files(journal: Journal) -> None:
    """Record what native code or another program has written into the script's directories since training began."""
    history = journal.read()
    for directory in history.created_dirs:
        for parent, _, names in os.walk(directory):
            for path in (Path(parent, name) for name in names):
                if str(path) not in history.owned and path.lstat().st_mtime_ns > history.started_ns:
                    journal.note(Role(str(path), "result"))


class NodeFileClient:
    """Gets files from the launcher of another host. Call it inside `own_writes`. Its methods raise `OSError`.

    Args:
        journal: This host's journal.
        disk: Where that launcher listens.
        token: The job's token.
    """

    def __init__(self, journal: Journal, disk: NodeDisk, token: str) -> None:
        self._journal = journal
        self._disk = disk
        self._key = JobKey.from_token(token)

    def list_results(self, is_last: bool = False) -> dict[str, Entry]:
        """Return the entries of the other disk's results. `is_last` says that the script has ended."""
        with self._request(is_last=is_last) as (sock, num_bytes):
            return parse_entries(json.loads(receive_exactly(sock, num_bytes)))

    def keep_versions(self, listed: Mapping[str, Entry], storage: FileStorage) -> dict[str, Entry]:
        """Copy the files of the last listing among this disk's kept versions, and return the entries that hold."""
        entries = dict(listed)
        for name, entry in listed.items():
            if entry.hash and not storage.find("kept", entry.hash):
                with self._received(entry) as file:
                    if entry.equals(file):
                        storage.move(file, "kept", entry.hash)
                    else:  # a thread of the script is still writing it, or has removed it
                        del entries[name]
        return entries

    def collect_results(self, storage: FileStorage) -> None:
        """Copy the results of a script that has ended to their paths on this host, where those are free."""
        journal = self._journal
        for name, entry in self.list_results(is_last=True).items():
            path = path_of(journal, name)
            if not entry.hash or os.path.lexists(path):
                continue
            with self._received(entry, storage.find("kept", entry.hash)) as file:
                if not entry.equals(file):
                    raise OSError(f"{name} has changed on node {self._disk.node} after the script's end")
                kind = "tensors" if entry.kind is Kind.MODEL else "file"
                journal.note(Write(str(path), kind, replaces=True, is_owned=True), Role(str(path), "result"))
                move_file(file, path)

    def restore(self, needed: Mapping[str, Entry], install: Callable[[str, Entry, Path], None]) -> list[str]:
        """Install some versions that rank 0's host has kept or stored, and return the names of the others."""
        lacking = list[str]()
        for name, entry in needed.items():
            with self._received(entry) as file:
                if entry.equals(file):
                    install(name, entry, file)
                elif is_redacted(file):
                    install(name, entry._replace(hash=hash_of_start(file, entry.num_bytes)), file)
                else:
                    lacking.append(name)
        return lacking

    @contextmanager
    def _received(self, entry: Entry, local_copy: Path | None = None) -> Iterator[Path]:
        """Context manager for a temporary file with what the other host has for an entry, which may differ from it."""
        with tempfile.TemporaryDirectory(dir=self._journal.file.parent) as staging:
            file = Path(staging, "version")
            if local_copy:
                duplicate(local_copy, file)
            else:
                with self._request(hash=entry.hash, num_bytes=entry.num_bytes) as (sock, size), file.open("wb") as out:
                    for start in range(0, size, SMALL_BYTES):
                        out.write(receive_exactly(sock, min(SMALL_BYTES, size - start)))
            if not entry.is_stored:  # which keeps it out of the store here too
                file.chmod(0o600)
            yield file

    @contextmanager
    def _request(self, **arguments: Any) -> Iterator[tuple[socket.socket, int]]:
        """Context manager for a connection on which an answer follows, and for that answer's length."""
        disk = self._disk
        endpoint = Endpoint((disk.address, disk.port))
        with Dialer(self._key).connect(endpoint, disk.launcher, SERVICE, CONNECT_S, **arguments) as sock:
            sock.settimeout(TIMEOUT_S)
            yield sock, int.from_bytes(receive_exactly(sock, _LENGTH_BYTES))
