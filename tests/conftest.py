"""Pytest configuration and the fixtures that all tests share."""

import gc
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings
from paths import ROOT
from runs import ending_processes
from tiny_runs import tiny_corpus

pytest_plugins = ["retries", "selection"]


def pytest_configure(config: pytest.Config) -> None:
    """Configure Hypothesis. It is derandomized except in `--full`, so that only a change can make a test fail."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # as the CLI does
    is_full = config.option.markexpr.startswith("full")
    slow = [HealthCheck.too_slow]  # the machine may be busy
    settings.register_profile("outlast", derandomize=not is_full, deadline=None, suppress_health_check=slow)
    settings.load_profile("outlast")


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


@pytest.fixture(scope="module", autouse=True)
def frozen_heap() -> None:
    """Exempt the libraries imported so far from garbage collection, which accelerate runs in every `Trainer.train`."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def corpus() -> Iterator[Path]:
    """Return the directory of the tiny corpus."""
    yield tiny_corpus()


def pytest_unconfigure() -> None:
    """Remove the corpus, and let the libraries be freed, or Triton would report leaks."""
    gc.unfreeze()
    if tiny_corpus.cache_info().currsize:
        shutil.rmtree(tiny_corpus().parent, ignore_errors=True)


@pytest.fixture(autouse=True)
def no_process_outlives_its_test() -> Iterator[None]:
    """Kill what a test leaves running, which would slow down the next ones."""
    with ending_processes():
        yield


@pytest.fixture(autouse=True)
def forget_private_generators() -> None:
    """Keep an earlier test's dataset from relaxing the comparison with older fingerprints."""
    if module := sys.modules.get("outlast.data.private_generators"):
        module.PrivateGenerators.were_found = False


@pytest.fixture(scope="session", autouse=True)
def seeded() -> None:
    """Keep the first run in this process from getting the notice for random numbers without a seed."""
    from outlast.utils.script_seeds import ScriptSeeds

    ScriptSeeds.num_calls, ScriptSeeds.before_first = 1, None


@pytest.fixture(autouse=True)
def each_run_is_a_restart() -> Iterator[None]:
    """Let a test's next trainer stand for a new process, which hasn't finished any run."""
    from outlast.config.launch_context import launch_context

    with mock.patch.object(launch_context, "finished_dirs", mock.MagicMock()):
        yield


@pytest.fixture(autouse=True)
def forget_accumulation() -> None:
    """Keep the `Accelerator` of an earlier test from scaling a custom loop's loss."""
    if (module := sys.modules.get("accelerate.state")) and module.GradientState._shared_state:
        module.GradientState().plugin_kwargs = {}


@pytest.fixture(scope="session", autouse=True)
def other_tests_are_not_the_program() -> Iterator[None]:
    """Track a module of the test suite only if the running test leads to it. Scanning all would double a run's time."""
    from outlast.state.tracking.frames import Frames

    def new_modules(self: Frames, find=Frames.new_modules) -> dict[str, dict]:
        return {name: found for name, found in find(self).items() if not found["__file__"].startswith(f"{ROOT}/tests/")}

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Frames, "new_modules", new_modules)
        yield


@pytest.fixture(scope="session", autouse=True)
def xdist_is_a_library() -> None:
    """Give a worker's code its file. Otherwise it counts as the user's, and a resume restores its queue of tests."""
    sys.modules.setdefault("__channelexec__", pytest.importorskip("xdist.remote"))
