"""A pytest plugin: the `gpu` fixture, and the rule that a stream hazard fails the test in which it happened."""

import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from simgpu import build
from simgpu.monitor import Monitor
from simgpu.runner import Runner

_MONITOR = pytest.StashKey[Monitor]()
_MAX_HAZARDS_SHOWN = 3


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    directory = tempfile.TemporaryDirectory(prefix="outlast-simgpu-")
    early_config.add_cleanup(directory.cleanup)
    early_config.stash[_MONITOR] = Monitor(Path(directory.name))


@pytest.fixture(scope="session")
def gpu(pytestconfig: pytest.Config) -> Iterator[Runner]:
    """Return the runner for simulated GPUs, or skip the test if there can be none."""
    if reason := build.unavailable_reason():
        pytest.skip(reason)
    build.ensure_library()
    runner = Runner(pytestconfig.stash[_MONITOR])
    yield runner
    runner.close()


@pytest.hookimpl(wrapper=True)
def _fail_on_hazards(item: pytest.Item) -> Generator[None, None, None]:
    """Fail a phase of a test if any process reported a hazard during it. An error of the phase is chained to that."""
    try:
        return (yield)
    finally:
        if hazards := item.config.stash[_MONITOR].take_hazards():
            shown = "\n".join(map(str, hazards[:_MAX_HAZARDS_SHOWN]))
            raise AssertionError(f"{len(hazards)} stream hazard(s) on the simulated GPU:\n{shown}")


pytest_runtest_setup = pytest_runtest_call = pytest_runtest_teardown = _fail_on_hazards
