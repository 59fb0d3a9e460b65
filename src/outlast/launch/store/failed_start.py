"""Reports an error that ends a launch before it has an event log: in the run's store, and as an alert."""

import contextlib
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from outlast.core.events import EventLog
from outlast.core.events.launch_ends import CLEAN_EXITS
from outlast.core.events.reason_codes import ReasonCode
from outlast.core.store.event_sync import upload_events
from outlast.launch.command_line.options import LaunchOptions
from outlast.launch.helpers.alerts import send_past_alerts
from outlast.launch.store import launch_log
from outlast.launch.store.store_reports import LAST_UPLOAD_S, describe_failure, describe_launcher, new_launch_name
from outlast.utils.background import run_briefly
from outlast.utils.messages.credentials import redact_output, remember_process


@contextlib.contextmanager
def reporting_failed_start(options: LaunchOptions) -> Iterator[Callable[[], None]]:
    """Context manager that reports an exception as the end of a launch that has started no group.

    It yields a function to call just before `Supervisor.run`, which reports the launch's end itself.
    """
    has_started = threading.Event()
    try:
        yield has_started.set
    except Exception as error:
        code, reason = describe_failure(error)
        has_readers = options.config.checkpoint.store or options.alerts.to
        if has_readers and code not in CLEAN_EXITS and not has_started.is_set():
            with contextlib.suppress(Exception):  # such as a full disk, which must not hide the error
                remember_process()
                _report(options, code, redact_output(reason))
        raise


def _report(options: LaunchOptions, code: int, reason: str) -> None:
    """Write the launch's events to a temporary directory, because the run's own may be the cause of the error."""
    store = options.config.checkpoint.store
    began = time.time() - 1.0  # an event's time is rounded
    with tempfile.TemporaryDirectory() as directory:
        run_dir = Path(directory, Path(options.run_dir or store).name or "run")  # an alert shows this name
        with contextlib.closing(EventLog(run_dir, new_launch_name())) as events:
            events.emit("launch", groups=0, has_store=bool(store), checkpoint_store=store, **describe_launcher())
            events.emit("end", code=code, reason=reason, reason_code=ReasonCode.OTHER)
        (run_dir / launch_log.DIRECTORY).mkdir()
        log = launch_log.LaunchLog(run_dir, events.path.stem)
        log.append(launch_log.LAUNCHER, [reason])

        def upload() -> None:
            upload_events(run_dir, store)
            log.upload(store)

        if store:
            run_briefly(upload, LAST_UPLOAD_S)
        send_past_alerts(options.alerts, run_dir, began)
