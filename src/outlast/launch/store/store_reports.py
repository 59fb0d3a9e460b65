"""What a launcher leaves in the store for its readers: signs of life, its log, and the reason for its end.

A launch reports there from its start, when it isn't known yet whether the store holds its run. Until a group has found
that out, the store gets only the launcher's own events, so that a rejected launch adds no step to a run.
"""

import contextlib
import secrets
import socket
import threading
import time
from collections.abc import Callable
from itertools import count, takewhile
from pathlib import Path

from outlast.config.store_urls import is_hub_bucket
from outlast.core.events import HEARTBEAT_S, EventLog, event_files, kinds
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.core.store.event_sync import source_of, stored_chunks, upload_events, upload_latest_training
from outlast.core.store.run_id import check_run_id, read_run_id
from outlast.core.store.store_ownership import ForeignStoreError
from outlast.errors import EXIT_FAILED, UserError
from outlast.launch.store import launch_log
from outlast.launch.store.launch_log import LaunchLog
from outlast.utils.background import run_briefly
from outlast.utils.messages.credentials import redact_output
from outlast.utils.processes.process_state import started_at

LAST_UPLOAD_S = 10.0
"""Maximum wait for each of the last uploads."""
_MAX_FAILURE_LOG_BYTES = 1 << 20


def new_launch_name() -> str:
    """Return a name for a launcher's event log. Process ids repeat across hosts."""
    return f"launch.{secrets.token_hex(4)}"


def describe_launcher() -> kinds.LauncherProcess:
    """Return the fields of a `launch` event that say where and since when this process has run."""
    return {"host": socket.gethostname(), "started": round(started_at(), 3)}


def describe_failure(error: BaseException) -> tuple[int, str]:
    """Return the exit code and the reason of a launch that an exception has ended."""
    if isinstance(error, UserError):
        return error.exit_code, str(error)
    return EXIT_FAILED, f"launch failed: {type(error).__name__}: {error}"


class StoreReporter:
    """Uploads a launch's events and its log.

    Args:
        events: This launcher's event log. Closing it ends the heartbeats.
        log: This launch's log.
        store: Returns the checkpoint store, or "". A script may name one later.
    """

    def __init__(self, events: EventLog, log: LaunchLog, store: Callable[[], str]) -> None:
        self._events = events
        self._log = log
        self._store = store
        self._run_dir = events.path.parent.parent
        self._has_joined = False
        """Whether the groups in the run directory are known to train the store's run."""
        self._uploading = threading.Lock()
        """Keeps a slow upload from replacing a later one."""

    def start_heartbeats(self, is_starting: Callable[[], bool]) -> None:
        """Keep showing that this host is alive, whatever its groups are doing.

        Args:
            is_starting: Returns whether none of its groups has been ready to train yet.
        """

        def repeat() -> None:
            for beat in takewhile(lambda _: not self._events.is_closed, count()):
                if self._store():
                    fields: kinds.Alive = {"is_starting": True} if is_starting() else {}
                    self._events.emit("alive", **fields)
                    with contextlib.suppress(Exception):  # the next upload sends what is missing
                        check_run_id(self._store(), self._run_dir)  # this host may have been paused for long
                        self._upload_events(may_send_groups=True)
                        if not (beat % 2 and is_hub_bucket(self._store())):  # to spare its quota of requests
                            self._log.upload(self._store())
                time.sleep(HEARTBEAT_S)

        threading.Thread(target=repeat, name="heartbeats", daemon=True).start()

    def report_end(self, code: int, has_trained: bool) -> None:
        """Try briefly to upload how this launch has ended, once its `end` event is written.

        Args:
            code: Its exit code.
            has_trained: Whether the launch is known to be part of the store's run.
        """

        def upload() -> None:
            try:
                has_id = bool(check_run_id(self._store(), self._run_dir) and read_run_id(self._run_dir))
            except ForeignStoreError:
                self._upload_events(may_send_groups=False)
            else:
                self._has_joined |= has_trained or (has_id and code == EXIT_FAILED)
                self._upload_events(may_send_groups=True)
            self._log.upload(self._store())

        run_briefly(upload, LAST_UPLOAD_S)
        if code == EXIT_FAILED:
            run_briefly(self._upload_process_logs, LAST_UPLOAD_S)

    def _upload_events(self, may_send_groups: bool) -> None:
        store = self._store()
        with self._uploading:
            if may_send_groups and self._check_joined(store):
                upload_latest_training(self._run_dir, store)
                upload_events(self._run_dir, store)
            else:
                upload_events(self._run_dir, store, only=self._events.path)

    def _check_joined(self, store: str) -> bool:
        """Return whether a group of this directory has uploaded its events, which it does only to its run's store."""
        if not self._has_joined and (own := {file.stem for file in event_files(self._run_dir, "g")}):
            self._has_joined = any(source_of(Path(name)) in own for name in stored_chunks(RemoteFS(store)))
        return self._has_joined

    def _upload_process_logs(self) -> None:
        """Upload the end of each process's own log, including that of the lighthouse."""
        for file in self._run_dir.glob("logs/*.log"):
            if not launch_log.FILE.fullmatch(f"logs/{file.name}"):
                with file.open("rb") as stream:
                    if stream.seek(max(0, file.stat().st_size - _MAX_FAILURE_LOG_BYTES)):
                        stream.readline()  # which may begin inside a secret
                    tail = redact_output(stream.read(_MAX_FAILURE_LOG_BYTES).decode(errors="replace"))
                if tail:
                    RemoteFS(self._store()).write(f"failures/{self._events.path.stem}/{file.name}", tail.encode())
