"""The rule of this directory: a test starts no process and waits for no clock. A test that does so fails."""

import multiprocessing.process
import os
import subprocess
import sys
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from paths import ROOT

import outlast
from outlast.core.store.client.driver_isolation import allowing_drivers
from outlast.programs.data.streams.reader import StreamReader

TESTS = f"{ROOT}/tests/"
PROJECT = (TESTS, *outlast.__path__)


def nearest_caller() -> str:
    """Return the file of the innermost frame that is neither in this module nor in the standard library."""
    frame = sys._getframe()
    while frame.f_globals is globals() or frame.f_globals.get("__name__", "").split(".")[0] in sys.stdlib_module_names:
        if frame.f_back is None:
            break
        frame = frame.f_back
    return frame.f_code.co_filename


@contextmanager
def rejecting_processes_and_sleeps() -> Iterator[None]:
    """Context manager that fails if the block starts a process, or if the tests' own code sleeps in it.

    A library may run a command, as some do when they are imported. outlast may poll for its own background threads.
    """
    violations = list[str]()

    def watch(owner: object, name: str, action: str, callers: str | tuple[str, ...]) -> None:
        original: Callable[..., Any] = getattr(owner, name)

        def watched(*args: Any, **kwargs: Any) -> Any:
            if (caller := nearest_caller()).startswith(callers):
                violations.append(f"{action} in {caller}")
            return original(*args, **kwargs)

        patch.setattr(owner, name, watched)

    with pytest.MonkeyPatch.context() as patch:
        watch(multiprocessing.process.BaseProcess, "start", "starts a process", callers="")
        watch(subprocess.Popen, "__init__", "starts a process", callers=PROJECT)
        watch(os, "fork", "forks", callers=PROJECT)
        watch(time, "sleep", "sleeps", callers=TESTS)
        yield
    if violations:
        pytest.fail(f"this unit test {violations[0]}: move it to tests/system or tests/extended", pytrace=False)


@pytest.fixture(autouse=True)
def first_stream_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as a process that has already read a stream. outlast checks only the first one, and forks to do so."""
    monkeypatch.setattr(StreamReader, "has_checked", True)


@pytest.fixture(autouse=True)
def drivers_are_allowed() -> Iterator[None]:
    """Act as a command, which calls a store's driver itself. A rank starts a process for that."""
    with allowing_drivers():
        yield


def pytest_itemcollected(item: pytest.Item) -> None:
    """Make plain `scripts/check` run the tests of this directory. pytest calls this for no others."""
    item.add_marker(pytest.mark.essential)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None]:
    with rejecting_processes_and_sleeps():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    with rejecting_processes_and_sleeps():
        return (yield)
