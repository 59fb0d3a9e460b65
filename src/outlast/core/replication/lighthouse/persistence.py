"""An SQLite file that keeps each job's last quorum and departed members across lighthouse restarts."""

import contextlib
import fcntl
import json
import os
import sqlite3
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from outlast.errors import ConfigError, UnavailableError
from outlast.utils.files.atomic_fs import claim

FORGET_S = 30 * 86400.0
"""Seconds after which a job whose state hasn't changed is deleted from the file, when the lighthouse next starts."""


class JobRecord(NamedTuple):
    """The part of a job's state that the lighthouse keeps across restarts."""

    quorum_id: int
    members: list[str] | None
    gone: dict[str, str]
    numbers: dict[str, int]


class StateStore:
    """The SQLite file that keeps the lighthouse's state across restarts.

    Writes are asynchronous and coalesced, so that a slow disk doesn't delay quorums.

    Args:
        path: The file, which is created if necessary.
        warn: Called with a one-line description of a problem with the file.

    Raises:
        ConfigError: Another lighthouse uses the file, or it can't be created.
    """

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        self._path = path
        self._warn = warn
        self._rows: dict[str, JobRecord] = {}
        self._lock = threading.Lock()
        self._last_error = ""
        self._pool = ThreadPoolExecutor(1, "state")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))  # it holds the jobs' keys
        except OSError as e:
            raise ConfigError(
                f"{path} can't be used for the lighthouse's state: {e.strerror}; pass a different --state"
            ) from None
        with contextlib.ExitStack() as stack:
            exclusive = True
            with contextlib.suppress(OSError):  # `_load` reports a read-only or full directory
                exclusive = stack.enter_context(claim(path))  # SQLite's locks may not reach other hosts
            if not exclusive:
                raise UnavailableError(
                    f"a lighthouse on another host uses {path}: stop it, or pass a different --state"
                )
            self._db, self.jobs = self._load()
            self._claim = stack.pop_all()

    def _load(self) -> tuple[sqlite3.Connection, dict[str, JobRecord]]:
        """Open the state file and read its jobs. A damaged or unwritable file only causes a warning."""
        path = self._path
        try:
            return _open(path)
        except (sqlite3.Error, ValueError, TypeError) as e:
            if "locked" in str(e):
                if problem := _lock_problem(path):
                    return self._in_memory(problem)
                raise UnavailableError(
                    f"another lighthouse is using {path}: stop it, or pass a different --bind or --state"
                ) from None
            problem = e
        backup = path.with_name(f"{path.name}.damaged")
        self._warn(
            f"the state file {path} is damaged ({problem}): moved to {backup.name} and reset; groups that had left "
            "permanently may be able to rejoin"
        )
        try:
            path.replace(backup)
            for suffix in ("-wal", "-shm"):
                path.with_name(path.name + suffix).unlink(missing_ok=True)
            return _open(path)
        except (sqlite3.Error, OSError) as e:
            return self._in_memory(str(e))

    def _in_memory(self, problem: str) -> tuple[sqlite3.Connection, dict[str, JobRecord]]:
        self._warn_unwritable(problem)
        return _open(":memory:")

    def _warn_unwritable(self, problem: str) -> None:
        self._warn(
            f"the state file {self._path} can't be written: {problem}; training continues, but a restarted lighthouse "
            "won't remember the last quorum"
        )

    def save(self, job: str, row: JobRecord | None) -> None:
        """Schedule a write of a job's state. None deletes the job."""
        with self._lock:
            due = not self._rows
            self._rows[job] = row or JobRecord(0, None, {}, {})
        if due:
            self._pool.submit(self._write)

    def _write(self) -> None:
        with self._lock:
            rows, self._rows = self._rows, {}
        try:
            with self._db:
                for job, row in rows.items():
                    if row.members is None and not row.gone and not row.numbers:
                        self._db.execute("DELETE FROM job WHERE key = ?", (job,))
                        continue
                    columns = map(json.dumps, (row.members, row.gone, row.numbers))
                    values = (job, row.quorum_id, time.time(), *columns)
                    self._db.execute(
                        "INSERT OR REPLACE INTO job (key, quorum_id, at, members, gone, numbers) VALUES (?,?,?,?,?,?)",
                        values,
                    )
        except sqlite3.Error as e:
            if str(e) != self._last_error:
                self._warn_unwritable(str(e))
            self._last_error = str(e)

    def close(self) -> None:
        """Finish pending writes and close the file."""
        self._pool.shutdown()
        with contextlib.suppress(sqlite3.Error):
            self._db.close()
        with contextlib.suppress(OSError):
            self._claim.close()


def _lock_problem(path: Path) -> str:
    """Return why the file system can't lock files, or "". SQLite reports that case as "locked" too."""
    try:
        with path.open("rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1)  # a byte that SQLite doesn't lock
    except OSError as e:
        return f"its file system doesn't support locks ({e.strerror}); put --state on another file system"
    return ""


def _open(path: Path | str) -> tuple[sqlite3.Connection, dict[str, JobRecord]]:
    db = sqlite3.connect(path, timeout=1.0, check_same_thread=False)
    try:
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")  # a power loss may drop the last changes, but never corrupts
        with db:
            db.execute(
                "CREATE TABLE IF NOT EXISTS job (key TEXT PRIMARY KEY, quorum_id INT, members TEXT, gone TEXT, at REAL)"
            )
            if "numbers" not in {column[1] for column in db.execute("PRAGMA table_info(job)")}:  # older schema
                db.execute("ALTER TABLE job ADD COLUMN numbers TEXT DEFAULT '{}'")
            db.execute("DELETE FROM job WHERE at < ?", (time.time() - FORGET_S,))
        jobs: dict[str, JobRecord] = {}
        for key, quorum_id, *columns in db.execute(
            "SELECT key, quorum_id, members, gone, numbers FROM job ORDER BY at"
        ):
            row = JobRecord(int(quorum_id), *map(json.loads, columns))
            if not isinstance(row.members, list | None) or not all(isinstance(d, dict) for d in row[2:]):
                raise ValueError("a row of the job table has values of the wrong type")
            jobs[key] = row
    except BaseException:
        db.close()
        raise
    return db, jobs
