"""Generated programs compute what they compute without outlast, and a resume or a heal changes no bit."""

import gc
import inspect
import os

import pytest
import torch
from cases import by_check, in_release
from parity.checks import check, for_programs, frontend_of, in_mode
from parity.optimizers import OPTIMIZERS, SCHEDULERS
from parity.programs import Program, optimizers_for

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


@pytest.mark.parametrize("optimizer", by_check(["SGD"], release=optimizers_for("run")))
@pytest.mark.parametrize("mode", by_check(["exact"], release=MODES))
def test_custom_loops(optimizer: str, mode: str) -> None:
    for_programs(in_mode(check, mode), 1, optimizer, "run", optimizer, shrinks=SHRINKS)


@pytest.mark.parametrize("count", [1, *in_release(6)])
@pytest.mark.parametrize("frontend", ["epochs", "transformers", "lightning", "trainer"])
@pytest.mark.parametrize("mode", MODES)
def test_trainers(frontend: str, count: int, mode: str) -> None:
    for_programs(in_mode(check, mode), count, frontend, frontend, shrinks=SHRINKS)
