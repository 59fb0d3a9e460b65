"""The command `outlast logs`, which shows the output of a run's launches, merged by time."""

import contextlib
import json
import re
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from outlast.core.store.client.read_retries import read_with_retries
from outlast.core.store.client.remote_fs import RemoteFS, explain_read_errors
from outlast.core.store.event_sync import PART
from outlast.errors import EXIT_OK, DataError
from outlast.launch.store import launch_log
from outlast.launch.store.launch_log import LAUNCHER, POOL, LogLine, parse_lines
from outlast.tools.dashboard.status import RUNNING_STATES
from outlast.tools.runs.location import RunLocation, add_json_option, find_run, in_parallel, make_parser
from outlast.tools.runs.reader import read_status
from outlast.utils.messages.plain_text import single_line

DEFAULT_TAIL = 1000
FOLLOW_INTERVAL_S = 3.0
STATE_INTERVAL_S = 15.0
"""Interval at which `--follow` checks whether the run has ended."""
SAME_CHANGE_S = 60.0
"""The time within which the hosts of a pool report the same arrival or loss."""
_ENDED_STATES = ("finished", "failed", "stopped")
_OTHER_RANK = re.compile(r"g\d+\.\d+")


class _Block(NamedTuple):
    """A byte range of a file."""

    name: str
    start: int
    end: int


class LogReader:
    """Reads the logs of a run's launches.

    Args:
        remote: The run's store or directory.
        has_all_ranks: Whether to include the ranks other than rank 0 of each group.
    """

    def __init__(self, remote: RemoteFS, has_all_ranks: bool) -> None:
        self._remote = remote
        self._has_all_ranks = has_all_ranks
        self._offsets: dict[str, int] = {}
        """The offset in each file up to which it has been read or left out."""
        self._reports: dict[str, dict[str, LogLine]] = {}
        """Each change, such as "spot-b was lost" -> each launch's line about its latest occurrence."""

    def read_tail(self, files: Mapping[str, int], count: int) -> list[LogLine]:
        """Return the last `count` lines of all logs among some files, or with 0 all lines."""
        logs = _logs_by_launch(files)
        tails = in_parallel(lambda sizes: self._tail_of_launch(sizes, count), [*logs.values()])
        return self._merge(dict(zip(logs, tails, strict=True)))[-count:]

    def read_new(self) -> list[LogLine]:
        """Return the lines that have been added since the last call of either method."""
        logs = _logs_by_launch(self._remote.files(launch_log.DIRECTORY))
        launches = {name: launch for launch, log in logs.items() for name, _ in log}
        blocks = [_Block(name, self._offsets.get(name, 0), size) for log in logs.values() for name, size in log]
        blocks = [block for block in blocks if block.start < block.end]
        lines = defaultdict[str, list[LogLine]](list)
        for block, data in zip(blocks, in_parallel(self._read, blocks), strict=True):
            self._offsets[block.name] = block.start + data.rfind(b"\n") + 1
            lines[launches[block.name]] += self._parse(data)
        return self._merge(lines)

    def _merge(self, logs: Mapping[str, Sequence[LogLine]]) -> list[LogLine]:
        lines = sorted(((launch, line) for launch, log in logs.items() for line in log), key=lambda pair: pair[1].time)
        return [line for launch, line in lines if not self._is_repetition(launch, line)]

    def _is_repetition(self, launch: str, line: LogLine) -> bool:
        """Return whether a line reports an arrival or a loss that another launch has already reported."""
        if line.process != POOL:
            return False
        reports = self._reports.setdefault(line.text.partition(";")[0], {})  # hosts may count the others differently
        if launch in reports or any(_seconds_between(each, line) > SAME_CHANGE_S for each in reports.values()):
            reports.clear()
        reports[launch] = line
        return len(reports) > 1

    def _tail_of_launch(self, sizes: Sequence[tuple[str, int]], count: int) -> list[LogLine]:
        self._offsets |= dict(sizes)
        lines = list[LogLine]()
        line_end = b""
        for block in _blocks_from_end(sizes):
            data = self._read(block) + line_end
            line_end = b""
            if block.start:  # the first line begins in the previous block
                first, newline, data = data.partition(b"\n")
                line_end = first + newline
            lines[:0] = self._parse(data)
            if 0 < count <= len(lines):
                break
        return lines

    def _read(self, block: _Block) -> bytes:
        with contextlib.suppress(FileNotFoundError):
            return self._remote.read_range(*block)
        return b""

    def _parse(self, data: bytes) -> list[LogLine]:
        return [line for line in parse_lines(data) if self._has_all_ranks or not _OTHER_RANK.fullmatch(line.process)]


def logs_command(args: Sequence[str]) -> int:
    """Run `outlast logs RUN [--follow] [--tail N] [--all-ranks] [--json]`, and return the exit code."""
    parser = make_parser("logs", "Show the output of a run's script and launchers, from all of its hosts.")
    parser.add_argument("-f", "--follow", action="store_true", help="keep showing new lines until the run has ended")
    text = f"begin with the last N lines, or with all if N is 0 (default: {DEFAULT_TAIL})"
    parser.add_argument("--tail", type=int, default=DEFAULT_TAIL, metavar="N", help=text)
    parser.add_argument("--all-ranks", action="store_true", help="show all ranks, not only the first of each group")
    add_json_option(parser)
    options = parser.parse_args(args)
    if options.tail < 0:
        parser.error(f"--tail {options.tail}: expected 0 or more")
    location = find_run(options.run)
    if not (options.follow or _logs_by_launch(location.files)):
        raise DataError(_explain_missing_logs(location))
    reader = LogReader(location.remote, options.all_ranks)
    with explain_read_errors(location.address):
        lines = reader.read_tail(location.files, options.tail)
    if lines and len(lines) == options.tail == DEFAULT_TAIL:
        print(f"outlast: these are the last {DEFAULT_TAIL:,} lines; --tail 0 shows all", file=sys.stderr)
    _print_lines(lines, options.json)
    if options.follow:
        _follow(location.address, reader, options.json)
    return EXIT_OK


def _follow(address: str, reader: LogReader, as_json: bool) -> None:
    """Print new lines until the run has ended. A run without hosts may get another, so that isn't an end."""
    check_at_s = 0.0
    state = ""
    while state not in _ENDED_STATES:
        notice = ""
        if time.monotonic() >= check_at_s:
            check_at_s = time.monotonic() + STATE_INTERVAL_S
            status = read_with_retries(address, lambda: _read_status(address))
            if status["state"] in ("silent", "preempted") and status["state"] != state:  # no host is left to log that
                notice = status["why"]
            state = status["state"]
        time.sleep(FOLLOW_INTERVAL_S)  # also after the end, which a launcher uploads before its last lines
        _print_lines(read_with_retries(address, reader.read_new), as_json)
        if notice:
            print(f"outlast: {notice}", file=sys.stderr)


def _read_status(address: str) -> dict[str, Any]:
    location = RunLocation(address, RemoteFS(address).files())
    return read_status(location, is_brief=True)[1] if location.has_run else {"state": "stopped"}


def _explain_missing_logs(location: RunLocation) -> str:
    if read_status(location, is_brief=True)[1]["state"] in RUNNING_STATES and not location.is_run_dir:
        return f"{location.address} has no log yet: if `outlast launch` has started the run, wait for it with --follow"
    place = "logs/" if location.is_run_dir else "outputs/_logs/ or failures/"
    return (
        f"{location.address} has no launch's log: expected a run of `outlast launch`; releases up to 0.5.0 kept the "
        f"groups' logs only in {place}"
    )


def _logs_by_launch(files: Mapping[str, int]) -> dict[str, list[tuple[str, int]]]:
    """Return the names and sizes of the files of each launch's log, in order."""
    logs = defaultdict[str, list[tuple[str, int]]](list)
    for name in sorted(files, key=lambda name: (len(name), name)):
        if match := launch_log.FILE.fullmatch(name):
            logs[match[1]].append((name, files[name]))
    return logs


def _blocks_from_end(sizes: Sequence[tuple[str, int]]) -> Iterator[_Block]:
    for name, size in reversed(sizes):
        for end in range(size, 0, -PART):
            yield _Block(name, max(0, end - PART), end)


def _seconds_between(first: LogLine, second: LogLine) -> float:
    return abs((datetime.fromisoformat(second.time) - datetime.fromisoformat(first.time)).total_seconds())


def _print_lines(lines: Sequence[LogLine], as_json: bool) -> None:
    for line in lines:
        label = "outlast launch:" if line.process in (LAUNCHER, POOL) else f"[{line.process}]"
        text = f"{line.time[:19]}Z {line.host} {label} {line.text}"
        print(json.dumps(line._asdict()) if as_json else single_line(text))
    sys.stdout.flush()
