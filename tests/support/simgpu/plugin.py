"""A pytest plugin: the `gpu` fixture, `--simulated-gpu`, and the rule that a stream hazard fails its test.

It is loaded before conftest.py, which imports torch.
"""

import os
import tempfile
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from outlast.core.events import last_commit
from simgpu import build, import_hook
from simgpu.monitor import Monitor
from simgpu.runner import Runner

ALSO_ON_GPU = (
    "faults/",
    "titan/test_launch.py",
    "titan/test_trainer.py",
    "parity/test_parity.py",
)
"""The tests that get the marker `also_on_gpu`, by the start of their ids below the directory of a tier."""
ONLY_ON_CPU = (
    # Their scripts keep the model on the CPU.
    "faults/test_outliers.py",
    "faults/test_rank_clocks.py",
    "faults/test_mixed_hardware.py::test_other_front_ends[transformers]",
    "faults/test_mixed_hardware.py::test_other_front_ends[lightning]",
    "faults/test_mixed_hardware.py::test_the_leader_decides",
    "faults/test_slow_microbatch.py::test_launch_keeps_restarting_a_script_that_times_out_in_its_first_microbatch",
    "faults/test_slow_microbatch.py::test_a_group_that_hangs_in_its_first_microbatch_is_named_with_a_remedy_that_works",
    # It trains in a fork of pytest.
    "faults/test_rollback.py::test_a_run_whose_last_checkpoint_is_lost_is_not_finished",
    # It hides the GPUs.
    "titan/test_launch.py::test_config_without_a_gpu",
    # The profiler can't time a simulated GPU, and raises an exception internally for every operator.
    "titan/test_trainer.py::test_leaders_share_one_wandb_run",
    # These test the tests.
    "parity/test_parity.py::test_a_few_dozen_programs_catch_a_planted_fault",
)
"""The exceptions to `ALSO_ON_GPU`."""
DEFAULT_GPUS = 8
_MAX_HAZARDS_SHOWN = 3
_MONITOR = pytest.StashKey[Monitor]()
_TRAINED_ON_GPU = ("trained_on_gpu", True)


def pytest_addoption(parser: pytest.Parser) -> None:
    text = f"give the tests and their processes simulated GPUs: SIMGPU_COUNT, or else {DEFAULT_GPUS}"
    parser.addoption("--simulated-gpu", action="store_true", help=text)


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Create the monitor, and install the simulator if asked. Workers and retries inherit it from their parent."""
    directory = tempfile.TemporaryDirectory(prefix="outlast-simgpu-")
    early_config.add_cleanup(directory.cleanup)
    monitor = early_config.stash[_MONITOR] = Monitor(Path(directory.name))
    is_requested = early_config.known_args_namespace.simulated_gpu or import_hook.is_installed()
    if is_requested and not build.unavailable_reason():
        build.ensure_libraries()
        import_hook.install()
        os.environ.update(monitor.environment(int(os.environ.get("SIMGPU_COUNT", DEFAULT_GPUS))))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the markers before pytest selects by them."""
    reason = build.unavailable_reason() if config.option.simulated_gpu else ""
    for item in items:
        name = item.nodeid.split("/", 2)[-1]  # without tests/TIER/
        if name.startswith(ALSO_ON_GPU) and not name.startswith(ONLY_ON_CPU):
            item.add_marker("also_on_gpu")
        if reason:
            item.add_marker(pytest.mark.skip(reason))


@pytest.fixture(scope="session")
def gpu(pytestconfig: pytest.Config) -> Iterator[Runner]:
    """Return the runner for simulated GPUs, or skip the test if there can be none."""
    if reason := build.unavailable_reason():
        pytest.skip(reason)
    build.ensure_libraries()
    runner = Runner(pytestconfig.stash[_MONITOR])
    yield runner
    runner.close()


@contextmanager
def _failing_on_hazards(monitor: Monitor) -> Iterator[None]:
    """Context manager that fails if any process has reported a hazard. An error of the block is chained to that."""
    try:
        yield
    finally:
        if hazards := monitor.take_hazards():
            shown = "\n".join(map(str, hazards[:_MAX_HAZARDS_SHOWN]))
            raise AssertionError(f"{len(hazards)} stream hazard(s) on the simulated GPU:\n{shown}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    with _failing_on_hazards(item.config.stash[_MONITOR]):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    with _failing_on_hazards(item.config.stash[_MONITOR]):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None]:
    """Run a test. Besides hazards, fail it if it should have trained on the GPU but did so on the CPU."""
    monitor = item.config.stash[_MONITOR]
    kernels_before = monitor.backward_kernels()
    with _failing_on_hazards(monitor):
        yield
    if monitor.backward_kernels() > kernels_before:
        item.user_properties.append(_TRAINED_ON_GPU)
    elif import_hook.is_installed() and item.get_closest_marker("also_on_gpu"):
        directory = item.funcargs.get("tmp_path")
        runs = [events.parent for events in directory.glob("**/events/")] if isinstance(directory, Path) else []
        assert not any(map(last_commit, runs)), "the test trained on the CPU: use DEVICE, or list it in ONLY_ON_CPU"


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report how many tests used the GPU, since a test whose tensors stay on the CPU passes too."""
    if import_hook.is_installed():
        passed = terminalreporter.getreports("passed")
        count = sum(_TRAINED_ON_GPU in map(tuple, report.user_properties) for report in passed)
        terminalreporter.write_line(f"{count} of the {len(passed)} tests that passed trained on the simulated GPU")
