"""A pytest plugin: `--retry-timing` reruns failed tests that are marked `timing`, serially and once.

A retry can hide a race, so nothing is retried if any failure is of another kind: an unmarked test, a comparison of
results, or a run whose replicas disagree.
"""

import contextlib
import json
import re
import subprocess
import sys
import time
import traceback
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
from results import CHECK_OPTIONS

from outlast.audit import audit
from outlast.core.events import read_events
from outlast.core.store.run_id import read_run_id
from outlast.errors import UserError

COMPARISON = re.compile(
    r"digest|sha256|lineage|same_bits|\bcompare|\.same\b|\.broken\b|exactly_once|torch\.equal|assert_close|diverge",
    re.IGNORECASE,
)
"""Matches the functions, statements and error messages that compare training results."""


def compares_results(error: BaseException) -> bool:
    """Return whether a comparison of results raised this error, or one that it is chained to."""
    texts = [str(error).partition("\n")[0]]  # further lines may quote a run's entire output
    for entry in pytest.ExceptionInfo.from_exception(error).traceback:
        if "site-packages" not in str(entry.path) and entry.frame.code.fullsource:
            texts.append(str(entry.statement))
            if not entry.name.startswith("test_"):
                texts.append(entry.name)
    earlier = error.__cause__ or error.__context__
    if earlier and any(traceback.walk_tb(earlier.__traceback__)) and compares_results(earlier):
        return True
    return any(map(COMPARISON.search, texts))


def has_inconsistent_run(directory: Path) -> bool:
    """Return whether a run below `directory` violated a guarantee. A test may fail before it gets to check that.

    Hosts that share only a store each have a part of the run's events, which fails the audit by itself. So a run
    directory also passes if it does together with the others that have its run id.
    """
    run_dirs = [events.parent for events in directory.glob("**/events/")]
    for run_dir in run_dirs:
        run_id = read_run_id(run_dir)
        others = [other for other in run_dirs if other != run_dir and run_id and read_run_id(other) == run_id]
        with contextlib.suppress(UserError):  # not the events of a run
            if _is_inconsistent([run_dir]) and _is_inconsistent([run_dir, *others]):
                return True
    return False


def _is_inconsistent(run_dirs: list[Path]) -> bool:
    """Return whether the events of these directories show a violation. An event that several have counts once."""
    started = time.time()  # groups may still be training, and a later commit may refer to a log that was read before
    unique = {json.dumps(event): event for run_dir in run_dirs for event in read_events(run_dir)}
    events = sorted((event for event in unique.values() if event["t"] <= started), key=lambda event: event["t"])
    return bool(audit(events).broken) or any(event["kind"] in ("wrong", "undo") for event in events)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--retry-timing", action="store_true", help="retry failed tests that are marked `timing` once")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function, call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    """Record in the report whether a failure may be retried. xdist sends reports to its controller."""
    report = yield
    if report.failed and call.excinfo and call.when == "call" and item.get_closest_marker("timing"):
        directory = item.funcargs.get("tmp_path")
        inconsistent = isinstance(directory, Path) and has_inconsistent_run(directory)
        report.retryable = not inconsistent and not compares_results(call.excinfo.value)
    return report


class FailureLog:
    """Collects the failures of a session."""

    def __init__(self) -> None:
        self._retryable: list[str] = []
        self.to_retry: list[str] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if getattr(report, "retryable", False):
            self._retryable.append(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if len(self._retryable) == session.testsfailed and not (session.shouldfail or session.shouldstop):
            self.to_retry = self._retryable


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    """Run the session, then the retries."""
    if not config.option.retry_timing or hasattr(config, "workerinput"):
        return (yield)
    failures = FailureLog()
    config.pluginmanager.register(failures)
    code = yield
    if code != pytest.ExitCode.TESTS_FAILED or not failures.to_retry:
        return code
    print("Retrying timing-sensitive tests serially:", *failures.to_retry, sep="\n  ", flush=True)
    options = [arg for arg in config.invocation_params.args if arg in CHECK_OPTIONS]
    if record := config.getoption("--record", None):
        options.append(f"--record={record.absolute()}")
    command = [sys.executable, "-m", "pytest", *options, *failures.to_retry]
    return subprocess.call(command, cwd=config.rootpath)
