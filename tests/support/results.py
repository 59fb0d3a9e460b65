"""A pytest plugin: `--record FILE` appends each test's result to a file, and `--resume` runs only what hasn't passed.

Each line is a JSON object, and a test's newest line counts. It has no absolute path, so a record can be continued on
another machine, and the records of several machines can be concatenated.
"""

import contextlib
import json
import subprocess
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path

import pytest

CHECK_OPTIONS = ("--release", "--full", "--simulated-gpu")
"""The options that add cases, or change what a test does."""
_PASSED_AT = "passed at commit"
"""The property of a test that `--resume` skips."""


def check_name(config: pytest.Config) -> str:
    """Return those of `CHECK_OPTIONS` that are given."""
    return " ".join(name for name in CHECK_OPTIONS if config.getoption(name, False))


def current_commit(directory: Path) -> str:
    """Return the commit's short hash, followed by `-dirty` if a tracked file has been changed."""
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        return subprocess.check_output(command, cwd=directory, stderr=subprocess.DEVNULL, text=True, timeout=60).strip()
    return "unknown"


def read_passes(file: Path, check: str) -> dict[str, str]:
    """Return the commit of each test whose newest result in a check is a pass."""
    results = []
    for line in file.read_text().splitlines():
        with contextlib.suppress(ValueError):  # the machine was lost while it wrote this line
            results.append(json.loads(line))
    results.sort(key=lambda result: result["time"])
    newest = {result["test"]: result for result in results if result["check"] == check}
    return {test: result["commit"] for test, result in newest.items() if result["outcome"] == "passed"}


class Recorder:
    """Writes the record, and counts the passes. With xdist, only the controller has one."""

    def __init__(self, config: pytest.Config) -> None:
        self._file: Path = config.option.record.absolute()
        self._check, self._commit = check_name(config), current_commit(config.rootpath)
        self._starts_anew: bool = not config.option.resume
        self._reports = defaultdict[str, list[pytest.TestReport]](list)
        self._passes = Counter[str]()
        self._file.parent.mkdir(parents=True, exist_ok=True)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._discard_earlier_results(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._discard_earlier_results(ids)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a test after its teardown, or after its worker has crashed."""
        self._reports[report.nodeid].append(report)
        if report.when in ("setup", "call"):
            return
        reports = self._reports.pop(report.nodeid)
        if commit := dict(report.user_properties).get(_PASSED_AT):
            self._passes[str(commit)] += 1
            return
        if any(each.failed for each in reports):
            outcome = "failed"
        elif any(each.when == "call" and each.passed for each in reports):
            outcome = "passed"
            self._passes[self._commit] += 1
        else:
            outcome = "skipped"
        durations_s = {each.when: each.duration for each in reports}  # a call's report follows those of its subtests
        self._append([report.nodeid], outcome, sum(durations_s.values()))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
        terminalreporter.write_sep("=", f"results are recorded in {self._file}")
        for commit, count in self._passes.most_common():
            terminalreporter.write_line(f"{count} passed at commit {commit}")
        if exitstatus in (pytest.ExitCode.INTERRUPTED, pytest.ExitCode.TESTS_FAILED):
            terminalreporter.write_line("to run only the tests that haven't passed, repeat the command with --resume")

    def _discard_earlier_results(self, tests: Iterable[str]) -> None:
        """Keep a resume of this run from counting the passes of an earlier one."""
        if self._starts_anew:
            self._starts_anew = False
            self._append(tests, "pending", 0.0)

    def _append(self, tests: Iterable[str], outcome: str, duration_s: float) -> None:
        fields = {"outcome": outcome, "seconds": round(duration_s, 3), "commit": self._commit, "check": self._check}
        with self._file.open("a") as file:
            file.writelines(json.dumps({"test": test, **fields, "time": time.time()}) + "\n" for test in tests)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, metavar="FILE", help="append each test's result, duration and commit")
    parser.addoption("--resume", action="store_true", help="run only the tests that have no pass in --record")


def pytest_configure(config: pytest.Config) -> None:
    file = config.option.record
    if config.option.resume and not (file and file.is_file()):
        raise pytest.UsageError(f"--resume found no {file or 'record'}: name an earlier run's file with --record=FILE")
    if file and not hasattr(config, "workerinput") and not config.option.collectonly:
        config.pluginmanager.register(Recorder(config))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Skip the tests that have passed. Deselecting them would move the others to different shards."""
    passes = read_passes(config.option.record, check_name(config)) if config.option.resume else {}
    for item in items:
        if commit := passes.get(item.nodeid):
            item.user_properties.append((_PASSED_AT, commit))
            item.add_marker(pytest.mark.skip(f"{_PASSED_AT} {commit}"))


def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    if report.skipped and _PASSED_AT in dict(getattr(report, "user_properties", ())):
        return "passed earlier", "-", "PASSED EARLIER"
    return None
