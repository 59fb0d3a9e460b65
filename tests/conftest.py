"""Pytest configuration and the fixtures that all tests share. README.md describes the suite.

Nothing here replaces code of outlast, so a test that trains in this process runs what ships. The fixtures only undo
what earlier tests have left in the process, or spare libraries repeated work.
"""

import atexit
import gc
import multiprocessing
import os
import re
import shutil
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
import torch
from forked import remember_environment
from hypothesis import HealthCheck, settings
from paths import PROGRAMS_DIR, SUPPORT
from runs import ending_processes
from shared_session import begin_session
from tiny_runs import tiny_corpus

from outlast.config.context.launch_context import launch_context

pytest_plugins = ["cases", "results", "retries", "shards", "titan_servers"]


def pytest_configure(config: pytest.Config) -> None:
    """Set up the environment of this process and of those that tests start."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # as the CLI does
    os.environ["WANDB_ERROR_REPORTING"] = "false"  # even an offline run would send those
    paths = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)), str(PROGRAMS_DIR), str(SUPPORT)]
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(paths))
    if not hasattr(config, "workerinput"):
        begin_session()
    remember_environment()
    torch.manual_seed(0)  # before collection draws anything, or the first run would get the notice of a missing seed
    settings.register_profile(
        "outlast",
        derandomize=not config.option.full,  # so that only a change can make a test fail
        deadline=None,
        suppress_health_check=[HealthCheck.too_slow],  # the machine may be busy
    )
    settings.load_profile("outlast")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collect no garbage while the tests and libraries are imported, and examine old objects rarely afterwards."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(*gc.get_threshold()[:2], 200)
        gc.enable()


def pytest_collection_finish() -> None:
    """Have the fork server of `multiprocessing` import the selected tests' libraries, or each worker would."""
    libraries = ("pytest", "torch", "datasets", "outlast.hf", "outlast.lightning", "lightning", "loader_scripts")
    multiprocessing.set_forkserver_preload([name for name in libraries if name in sys.modules])


def pytest_unconfigure() -> None:
    """Remove the corpus, and let the libraries be freed, or Triton would report leaks."""
    atexit.register(gc.unfreeze)  # only then, because pytest is about to collect garbage several times
    if tiny_corpus.cache_info().currsize:
        shutil.rmtree(tiny_corpus().parent, ignore_errors=True)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Remove the cases from parametrized functions. Every run in the same module would inspect them as its state."""
    for item in items:
        vars(item.function).pop("pytestmark", None)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show the line that a test has recorded as its property `summary`, even if it passed in one of xdist's workers."""
    for report in (*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")):
        if summary := dict(getattr(report, "user_properties", ())).get("summary"):
            terminalreporter.write_line(str(summary))


@pytest.fixture(scope="session")
def corpus() -> Path:
    """Return the directory of the tiny corpus."""
    return tiny_corpus()


@pytest.fixture(scope="session", autouse=True)
def xdist_is_a_library() -> None:
    """Give a worker's code its file. Otherwise it counts as the user's, and a resume restores its queue of tests."""
    sys.modules.setdefault("__channelexec__", pytest.importorskip("xdist.remote"))


@pytest.fixture(scope="session", autouse=True)
def autograd_has_counted_its_devices() -> None:
    """Make the first backward pass before any `torch.compile`, whose fake GPUs would get threads that forbid forks."""
    torch.ones(1, requires_grad=True).backward()


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Exempt the libraries imported so far from garbage collection, which accelerate runs in every `Trainer.train`."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def only_this_file_is_imported(request: pytest.FixtureRequest) -> Iterator[None]:
    """Remove the test files that this one doesn't import from `sys.modules`, as if it ran alone.

    A run would take them for its program, and spend most of its time on tracking their variables.
    """
    others = {name: module for name, module in sys.modules.items() if re.fullmatch(r"tests\..*\.test_\w+", name)}
    needed = [request.module.__name__]
    while needed:
        if module := others.pop(needed.pop(), None):
            needed += re.findall(r"from (tests\.\S+) import", Path(str(module.__file__)).read_text())
    for name in others:
        del sys.modules[name]
    yield
    sys.modules.update(others)


@pytest.fixture(autouse=True)
def no_process_outlives_its_test() -> Iterator[None]:
    """Kill what a test leaves running, which would slow down the next ones."""
    with ending_processes():
        yield


@pytest.fixture(autouse=True)
def forget_earlier_runs() -> None:
    """Reset what torch, outlast and accelerate keep from a process's earlier runs."""
    torch.set_num_threads(1)
    launch_context.finished_dirs.clear()
    if (module := sys.modules.get("accelerate.state")) and module.GradientState._shared_state:
        module.GradientState().plugin_kwargs = {}
