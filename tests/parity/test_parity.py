"""Generated programs compute what they compute without outlast, and a resume or a heal changes no bit."""

import gc
import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from parity.checks import check, check_as_large, for_programs, frontend_of, in_mode
from parity.optimizers import OPTIMIZERS, SCHEDULERS
from parity.plants import PLANTS
from parity.programs import FRONTENDS, Program, optimizers_for

TESTS = Path(__file__).resolve().parents[1]
ENV = os.environ | {
    "PYTHONPATH": os.pathsep.join([str(TESTS), str(TESTS / "support"), *filter(None, [os.environ.get("PYTHONPATH")])])
}
FULL_BATCHES = {"run": 12, "epochs": 8, "transformers": 8, "lightning": 8, "trainer": 8}
"""Of 50 programs each."""
REAL_HEALS = {"run": 15, "epochs": 10, "transformers": 10, "lightning": 10, "trainer": 10}
MODES = ["exact", "float"]
SHRINKS = "PARITY_PLANT" not in os.environ

pytestmark = pytest.mark.filterwarnings("ignore")  # of the frameworks, about such small programs


@pytest.fixture(autouse=True)
def cheap_garbage_collection(request: pytest.FixtureRequest) -> None:
    """Hide the imported modules from the collection with which transformers begins each run."""
    if "frontend" in request.fixturenames:
        frontend_of(Program(request.getfixturevalue("frontend")))
    gc.collect()
    gc.freeze()  # never undone, because that would also thaw what conftest.py has frozen


def test_every_optimizer_and_scheduler_of_torch_is_listed() -> None:
    def subclasses(module: object, base: type) -> set[str]:
        classes = inspect.getmembers(module, lambda c: inspect.isclass(c) and issubclass(c, base) and c is not base)
        return {name for name, _ in classes if not name.startswith("_")}

    assert subclasses(torch.optim, torch.optim.Optimizer) <= OPTIMIZERS.keys()
    assert subclasses(torch.optim.lr_scheduler, torch.optim.lr_scheduler.LRScheduler) == SCHEDULERS.keys()


@pytest.mark.variations
@pytest.mark.parametrize("optimizer", optimizers_for("run"))
@pytest.mark.parametrize("mode", MODES)
def test_custom_loops(optimizer: str, mode: str) -> None:
    for_programs(in_mode(check, mode), 1, optimizer, "run", optimizer, shrinks=SHRINKS)


@pytest.mark.parametrize("count", [1, pytest.param(6, marks=pytest.mark.full)])
@pytest.mark.parametrize("frontend", ["epochs", "transformers", "lightning", "trainer"])
@pytest.mark.parametrize("mode", MODES)
def test_trainers(frontend: str, count: int, mode: str) -> None:
    for_programs(in_mode(check, mode), count, frontend, frontend, shrinks=SHRINKS)


@pytest.mark.full
def test_the_position_of_a_stream_is_not_restored_as_an_attribute() -> None:
    check(Program("transformers", stream="stateful", heal_step=3, stop_step=4))


@pytest.mark.full
def test_one_process_rounds_like_groups_after_a_step_becomes_sequential() -> None:
    sizes = {"microbatches": 2, "batch_size": 1, "change_step": 4, "heal_step": 1, "stop_step": 2}
    check(Program("lightning", dtype="float64", norm="late", scales=[1.0], targets=[4], replays=False, **sizes))


@pytest.mark.full
@pytest.mark.parametrize(("frontend", "batch"), [(f, i) for f, count in FULL_BATCHES.items() for i in range(count)])
@pytest.mark.parametrize("mode", MODES)
def test_many_programs(frontend: str, batch: int, mode: str) -> None:
    for_programs(in_mode(check_as_large if batch % 2 else check, mode), 50, f"{frontend} {batch}", frontend)


@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", FRONTENDS)
@pytest.mark.parametrize("mode", MODES)
def test_real_groups_that_are_killed(name: str, mode: str) -> None:
    command = [sys.executable, "-m", "parity.real_heals", name, str(REAL_HEALS[name]), mode]
    done = subprocess.run(command, env=ENV, capture_output=True, text=True, timeout=1700)
    assert done.returncode == 0, done.stderr[-8000:]


@pytest.mark.full
@pytest.mark.parametrize("plant", PLANTS)
def test_a_few_dozen_programs_catch_a_planted_fault(plant: str) -> None:
    options = [
        "-p",
        "parity.plants",
        "-p",
        "no:cacheprovider",
        "--maxfail=3",
        "-k",
        f"(test_custom_loops or test_trainers) and {PLANTS[plant].mode}",
        "--tb=line",
        "--show-capture=no",
    ]
    command = [sys.executable, "-m", "pytest", __file__, *options]
    done = subprocess.run(command, env=ENV | {"PARITY_PLANT": plant}, capture_output=True, text=True, timeout=550)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout + done.stderr
    assert re.search(f"AssertionError: {PLANTS[plant].symptom}", done.stdout), done.stdout
