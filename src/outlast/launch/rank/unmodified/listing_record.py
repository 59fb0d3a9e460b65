"""The orders in which a run has first seen its directories. Imports no torch.

    RUN/listings/lasting.jsonl    a line for each listing
    RUN/listings/recent.jsonl     the newest listings of directories that keep changing; `older.jsonl` precedes it
    RUN/listings/shared-N.jsonl   a listing on which several hosts have agreed

A line has no names, only hashes and a permutation of the sorted names. `core/store/startup_files.py` copies the files.
"""

import base64
import hashlib
import json
import os
from array import array
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from outlast.errors import ConfigError
from outlast.utils.files.exclusive_creation import create_exclusive
from outlast.utils.files.own_writes import own_writes

MAX_VERSIONS = 4
"""A directory with this many recorded listings keeps changing, as an output directory does."""
MAX_LASTING_BYTES = 32 << 20
MAX_RECENT_BYTES = 256 << 10
MAX_SHARED = 32
"""The number of listings on which several hosts agree with a request each. All further ones are sorted."""


class Listing(NamedTuple):
    """One line of a record.

    Attributes:
        names: A hash of the sorted names.
        places: Hashes of the directory's path, and of its last three, two, one and no components.
        launch: Identifies the launch that has recorded it.
        order: The position of each of the sorted names, as integers in base 64.
    """

    names: str
    places: list[str]
    launch: str
    order: str

    def to_line(self) -> bytes:
        """Return the line. It also begins with a line break, in case a killed process has left half of another."""
        return f"\n{json.dumps(self)}\n".encode()


class ListingRecord:
    """The record of a run in which one host at a time lists directories. Any of its processes may add to it.

    Directories with the same names may have different orders, so a launch tells its own apart by their paths. For a
    later launch the data may be elsewhere, so that one takes the listing whose path ends most like its own.

    Args:
        run_dir: The run directory.
        launch: Identifies this launch. If it is empty, nothing is written.
        is_training: Returns whether the program is training, and so may list directories without end.
    """

    def __init__(self, run_dir: Path, launch: str, is_training: Callable[[], bool]) -> None:
        self.run_dir = run_dir
        self._directory = run_dir / "listings"
        self._launch = launch
        self._is_training = is_training
        self._orders = dict[tuple[str, str], str]()
        """The hashes of a listing's names and of one of its places -> its order."""
        self._num_versions = Counter[str]()
        self._recent_names = dict[str, str]()
        self._num_read_bytes = 0
        self._has_loaded = False
        self._unwritten = list[bytes]()

    def positions(self, path: bytes, sorted_names: Sequence[bytes], found: Sequence[int]) -> Sequence[int]:
        """Return the position in the run's order of each of a directory's names, and record that order if it is new.

        Args:
            path: The directory's real path.
            sorted_names: The names in it.
            found: The position at which the file system has listed each of them.

        Raises:
            ConfigError: The record is damaged.
        """
        parts = path.split(b"/")
        places = [_hash(end) for end in (parts, parts[-3:], parts[-2:], parts[-1:], [])]
        typecode = "H" if len(found) <= 1 << 16 else "I"
        listing = Listing(_hash(sorted_names), places, self._launch, _encode(typecode, found))
        if not self._find(listing):
            self._read()
        order = self._find(listing) or self._choose(listing, _encode(typecode, range(len(found))))
        with suppress(ValueError):
            positions = array(typecode, base64.b64decode(order))
            if len(positions) == len(set(positions)) == max(positions) + 1 == len(found):
                return positions
        raise ConfigError(f"the order of {os.fsdecode(path)} in {self._directory} is damaged: start a new run")

    def flush(self) -> None:
        """Write the lasting listings. Those for which the disk has no space are left for the next call."""
        with suppress(OSError, IndexError):  # another thread may have taken the last
            while self._unwritten:
                line = self._unwritten.pop()
                try:
                    self._append("lasting.jsonl", line)
                except OSError:
                    self._unwritten.append(line)
                    raise

    def _find(self, listing: Listing) -> str | None:
        return next(filter(None, (self._orders.get((listing.names, place)) for place in listing.places)), None)

    def _choose(self, listing: Listing, sorted_order: str) -> str:
        """Return the order of a listing that the record doesn't have."""
        if not self._launch:
            return listing.order
        place = listing.places[0]
        has_space = self._num_versions[place] < MAX_VERSIONS and self._num_read_bytes < MAX_LASTING_BYTES
        if has_space or not self._is_training():
            self._add(listing)
            self._unwritten.append(listing.to_line())
            self.flush()
        elif self._recent_names.get(place) != listing.names:
            with suppress(OSError), own_writes():
                if self._append("recent.jsonl", listing.to_line()) > MAX_RECENT_BYTES + len(listing.to_line()):
                    (self._directory / "recent.jsonl").replace(self._directory / "older.jsonl")
                self._recent_names[place] = listing.names
        return listing.order

    def _append(self, name: str, line: bytes) -> int:
        """Add a line to a file with a single write, and return the file's size."""
        with own_writes():
            self._directory.mkdir(exist_ok=True)
            with (self._directory / name).open("ab") as file:
                file.write(line)
                return file.tell()

    def _read(self) -> None:
        """Read the lasting listings that have been added since the last call, and the first time, all others."""
        start = self._num_read_bytes
        with suppress(FileNotFoundError), (self._directory / "lasting.jsonl").open("rb") as file:
            file.seek(start)
            lines, separator, _ = file.read().rpartition(b"\n")  # the rest is still being written
            self._add_lines(lines)
            self._num_read_bytes = start + len(lines) + len(separator)
        if not self._has_loaded:
            for name in ("recent.jsonl", "older.jsonl", *(f"shared-{n}.jsonl" for n in range(MAX_SHARED))):
                with suppress(FileNotFoundError):
                    self._add_lines((self._directory / name).read_bytes())
            self._has_loaded = True

    def _add_lines(self, lines: bytes) -> None:
        for line in filter(None, lines.splitlines()):
            with suppress(ValueError):  # its writer was killed, and so hasn't used the listing
                self._add(Listing(*json.loads(line)))

    def _add(self, listing: Listing) -> None:
        if (listing.names, listing.places[0]) not in self._orders:
            self._num_versions[listing.places[0]] += 1
        is_from_this_launch = listing.launch and listing.launch == self._launch
        for place in listing.places[:1] if is_from_this_launch else listing.places:
            self._orders.setdefault((listing.names, place), listing.order)


class SharedListingRecord(ListingRecord):
    """The record of a run whose hosts may list a directory at once, and must agree.

    For each of the first few listings, the host that creates the next file decides. All other listings are sorted,
    which needs no communication. That includes the new ones of training, which must go on if the store is unavailable.

    Args:
        run_dir: The run directory.
        store: The store in which the hosts agree, or "" if they share the run directory.
        may_propose: Returns whether this process may create files there now.
    """

    def __init__(self, run_dir: Path, store: str, may_propose: Callable[[], bool]) -> None:
        super().__init__(run_dir, "", bool)
        self._store = store
        self._may_propose = may_propose
        self._num_shared = 0

    def _choose(self, listing: Listing, sorted_order: str) -> str:
        for number in range(self._num_shared, MAX_SHARED if self._may_propose() else 0):
            file = self._directory / f"shared-{number}.jsonl"
            with own_writes():
                if not file.exists():
                    create_exclusive(file, self._first_in_store(file.name, listing.to_line()))
            self._add_lines(file.read_bytes())
            self._num_shared = number + 1
            if order := self._find(listing):
                return order
        return sorted_order

    def _first_in_store(self, name: str, line: bytes) -> bytes:
        """Return the line that the first host has proposed under a name, or raise `StorageError`."""
        if not self._store:
            return line
        from outlast.core.store.client.read_retries import read_with_retries  # only a run with a store loads its code
        from outlast.core.store.startup_files import LISTINGS, first_startup_file

        return read_with_retries(self._store, lambda: first_startup_file(self._store, f"{LISTINGS}/{name}", line))


def _hash(names: Sequence[bytes]) -> str:
    return hashlib.blake2b(b"/".join(names), digest_size=8).hexdigest()


def _encode(typecode: str, positions: Sequence[int]) -> str:
    return base64.b64encode(array(typecode, positions)).decode()
