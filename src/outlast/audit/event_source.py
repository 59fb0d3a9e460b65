"""Reads a run's event files for `outlast audit`, `plot` and `replay`, as a stream and with a progress bar."""

import re
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeElapsedColumn

from outlast.audit.run_model import RecordedRun, read_run
from outlast.config import is_folder
from outlast.config.store_urls import check_store
from outlast.core.events import event_files, iter_line_blocks, parse_events
from outlast.core.store.event_sync import download_events, source_of
from outlast.errors import DataError, StorageError
from outlast.utils.messages.formatting import pluralize
from outlast.utils.messages.log import STDERR, logger
from outlast.utils.messages.plain_text import single_line


@contextmanager
def open_run(
    run: str,
    others: Sequence[str] = (),
    kinds: Collection[str] = (),
    on_event: Callable[[dict[str, Any]], object] | None = None,
) -> Iterator[RecordedRun]:
    """Context manager that parses a run's events, given its directory or checkpoint store URL.

    If stderr is a terminal, it shows a progress bar until the block ends.

    Args:
        run: The directory or URL.
        others: The run directories of the same run's other hosts.
        kinds: The kinds of events to read. Default: all.
        on_event: Called with each of them.

    Raises:
        UserError: The run has no readable events.
    """
    now = time.time()
    files = fetch_event_files(run)
    for other in others:
        if not (more := fetch_event_files(other)):
            raise DataError(f"{other}/events: no events found; check that {other} is a run directory")
        sources = {source_of(file) for file in more}  # a host's own log is at least as long as a copy in the store
        files = [file for file in files if source_of(file) not in sources] + more
    columns = TextColumn("{task.description}"), BarColumn(), DownloadColumn(), TimeElapsedColumn()
    with Progress(*columns, console=Console(stderr=True), transient=True, disable=not sys.stderr.isatty()) as bar:
        with _explain_os_errors():
            task = bar.add_task("reading events", total=sum(file.stat().st_size for file in files))
        events = stream_events(run, files, lambda num_bytes: bar.advance(task, num_bytes), kinds)
        recorded = read_run(_observed(events, on_event) if on_event else events, now)
        bar.update(task, visible=False)
        bar.add_task("analyzing", total=None, completed=int(bar.tasks[0].completed))
        yield replace(recorded, is_uploaded=any(source_of(file) != file.stem for file in files))


def _observed(events: Iterable[dict[str, Any]], call: Callable[[dict[str, Any]], object]) -> Iterator[dict[str, Any]]:
    for event in events:
        call(event)
        yield event


def fetch_event_files(run: str) -> list[Path]:
    """Return a run's event files, after downloading them if `run` is a checkpoint store URL."""
    run_dir = Path(run)
    if not is_folder(run):
        from outlast.core.checkpoint.sync.download import cached_run_dir  # deferred because it imports numpy

        check_store("RUN", run)
        run_dir = cached_run_dir(run)
        download_events(run, run_dir)
    elif not run_dir.is_dir():
        raise DataError(f"{run}: no such directory; pass the run directory that `train` or `launch` printed")
    with _explain_os_errors():
        files = event_files(run_dir)
    return sorted(files, key=lambda file: (source_of(file), len(file.name), file.name))  # chunks by their offsets


def stream_events(
    run: str,
    files: Sequence[Path],
    on_read: Callable[[int], object] = lambda num_bytes: None,
    kinds: Collection[str] = (),
) -> Iterator[dict[str, Any]]:
    """Yield the events of one file after another. Lines that are not events are skipped, and reported at the end.

    Args:
        run: The run's name, for messages.
        files: The run's event files.
        on_read: Called with the number of bytes of each read.
        kinds: If given, lines that mention none of these kinds are skipped without being parsed.

    Raises:
        UserError: A file can't be read, or there is no event.
    """
    is_wanted = re.compile(f'"kind": ?"(?:{"|".join(kinds)})"'.encode()).search if kinds else None
    num_events = num_damaged = line_number = 0
    first_damaged = ""

    def lines_of(file: Path) -> Iterator[bytes]:
        nonlocal line_number
        line_number = 0
        for lines in iter_line_blocks(file, {}):
            for line in lines:
                line_number += 1
                if not is_wanted or is_wanted(line):
                    yield line
            on_read(sum(map(len, lines)) + len(lines))

    def count_damaged(file: Path, problem: str) -> None:
        nonlocal num_damaged, first_damaged
        num_damaged += 1
        first_damaged = first_damaged or f"{file}, line {line_number}: the event {problem}"

    with _explain_os_errors():
        for file in files:
            for event in parse_events(lines_of(file), partial(count_damaged, file)):
                num_events += 1
                yield event
    if not num_events:
        raise DataError(f"{run}/events: no events found; check that {run} is a run directory or checkpoint store")
    report_skipped(num_damaged, first_damaged)


def report_skipped(count: int, first: str) -> None:
    """Log one line about the damaged events that were skipped, if any, with the description of the first."""
    if count:
        which = ", the first" if count > 1 else ""
        logger.warning(
            single_line(f"outlast: skipped {pluralize(count, 'damaged event')}{which}: {first}"), extra=STDERR
        )


@contextmanager
def _explain_os_errors() -> Iterator[None]:
    try:
        yield
    except OSError as e:
        raise StorageError(f"{e.filename}: {e.strerror}; the event files must be readable") from None
