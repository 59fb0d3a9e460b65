"""Code that would see more ranks under DDP is named, and code that is right without them isn't."""

import gc
import os
import sys
import weakref
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import torch

import outlast
from outlast.config.context.launch_context import launch_context
from outlast.launch.rank.unmodified.rank_lookups import RankLookups
from outlast.programs.api.checks import collectives
from outlast.utils.batch_multiplier import DATA_PARALLEL
from tests.unit.programs.api.state.test_gradients import rejection


@pytest.fixture
def warned(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Stand for a new process with `--data-parallel 2`, and return the warnings that it logs."""
    monkeypatch.setenv(DATA_PARALLEL, "2")
    monkeypatch.setattr(launch_context, "has_begun", False)
    for name, value in {"_warned": set(), "_early_reads": {}, "_wrappers": {}}.items():
        monkeypatch.setattr(collectives, name, value)
    return collectives._warned


@pytest.fixture
def library(warned: set[str]) -> Any:
    """Return a module with the watched functions of a single rank."""
    module = ModuleType("library")
    vars(module).update(all_reduce=lambda value: value, get_world_size=lambda: 1)
    collectives._wrap_all(["all_reduce"], collectives._checked_collective, module)
    collectives._wrap_all(["get_world_size"], collectives._checked_world_size, module)
    return module


def test_only_the_scripts_own_reads_of_the_variable_are_named(warned: set[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("WORLD_SIZE", "1")
    kind = type(os.environ)
    monkeypatch.setattr(kind, "__getitem__", collectives._checked_variable("", kind.__getitem__))
    assert "WORLD_SIZE" in os.environ and {**os.environ} == os.environ.copy()
    exec("os.environ.get('WORLD_SIZE')", {"__name__": "numpy", "os": os})
    collectives.check_at_start([], 1, is_custom_loop=True)
    assert not warned
    assert os.environ["WORLD_SIZE"] == "1"
    assert os.getenv("WORLD_SIZE") == "1"
    collectives.check_at_start([], 1, is_custom_loop=True)
    assert len(warned) == 2
    assert all(line.startswith(Path(__file__).name) and "keep it where it splits data" in line for line in warned)


def test_a_read_is_named_while_the_launcher_observes_the_variables_too(warned: set[str], monkeypatch: Any):
    monkeypatch.setenv("WORLD_SIZE", "1")
    kind = type(os.environ)
    monkeypatch.setattr(kind, "__getitem__", collectives._checked_variable("", kind.__getitem__))
    with RankLookups().installed():
        assert os.environ["WORLD_SIZE"] == "1"
    collectives.check_at_start([], 1, is_custom_loop=True)
    assert len(warned) == 1


def test_a_collective_does_not_keep_its_callers_tensors_until_a_garbage_collection(library: Any):
    def reduce_gradient() -> weakref.ref[torch.Tensor]:
        gradient = torch.ones(2)
        library.all_reduce(gradient)
        return weakref.ref(gradient)

    gc.disable()
    try:
        assert reduce_gradient()() is None
    finally:
        gc.enable()


def test_a_callback_may_divide_a_collectives_result_by_the_world_size(warned: set[str], library: Any):
    def average() -> float:
        return library.all_reduce(2.0) / library.get_world_size()

    launch_context.has_begun = True
    with collectives.checking_world_size_in_updates():
        assert average() == 2 and not warned
        assert 8 * library.get_world_size() == 8 and warned


def test_a_module_that_has_imported_a_collective_earlier_gets_its_wrapper(library: Any, monkeypatch: Any):
    monkeypatch.setitem(sys.modules, "preloaded", preloaded := ModuleType("preloaded"))
    vars(preloaded)["renamed"] = library.all_reduce.__wrapped__
    collectives._wrap_imported_names()
    assert preloaded.renamed is library.all_reduce


@pytest.mark.parametrize("is_exact", [False, True])
def test_a_microbatchs_collective_is_rejected_unless_it_follows_the_backward_pass(
    warned: set[str], library: Any, tmp_path: Path, capsys: Any, is_exact: bool
):
    def train(name: str, divides_loss: bool) -> None:
        torch.manual_seed(0)
        optimizer = torch.optim.SGD((model := torch.nn.Linear(2, 1)).parameters(), 0.1)
        data = [*torch.randn(8, 5, 2)]
        with outlast.run(str(tmp_path / name), model, optimizer, data=data, epochs=1, exact=is_exact) as run:
            for step in run:
                for x in step:
                    count = library.all_reduce(len(x)) if divides_loss else 1
                    (loss := model(x).sum() / count).backward()
                    library.all_reduce(loss.detach())
                optimizer.step()

    error = rejection(capsys, lambda: train("rejected", divides_loss=True))
    assert "calls all_reduce in a microbatch" in error and "parity" in error and not warned
    train("logs", divides_loss=False)
    assert len(warned) == 1


def test_sync_batch_norm_is_rejected_unless_it_is_in_eval_mode(warned: set[str], tmp_path: Path, capsys: Any):
    def train(is_training: bool) -> None:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.SyncBatchNorm(2)).eval()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        data = [*torch.randn(4, 5, 2)]
        with outlast.run(str(tmp_path / str(is_training)), model, optimizer, data=data, epochs=1) as run:
            for step in run:
                model.train(is_training)
                for x in step:
                    model(x).square().sum().backward()
                optimizer.step()

    assert "SyncBatchNorm normalizes each microbatch by itself" in rejection(capsys, lambda: train(True))
    train(False)
    assert not warned


def test_an_update_is_told_which_reduced_values_come_from_a_microbatch(warned: set[str], library: Any, tmp_path: Path):
    def reduce_copy(value: Any) -> None:
        library.all_reduce(torch.as_tensor(value).detach().clone())

    torch.manual_seed(0)
    optimizer = torch.optim.SGD((model := torch.nn.Linear(2, 1)).parameters(), 0.1)
    with outlast.run(str(tmp_path), model, optimizer, data=[*torch.randn(12, 5, 2)], epochs=1) as run:
        for step in run:
            loss, size, metrics, has_nan = torch.zeros(()), 0, {}, torch.zeros(())
            for x in step:
                (loss := model(x).square().mean()).backward()
                size, metrics["peak"], has_nan = len(x), x.max().item(), loss.isnan()
            reduce_copy(step.loss)
            reduce_copy(False)
            library.all_reduce(model.weight.grad)
            library.all_reduce(has_nan)
            reduce_copy(size)
            optimizer.step()
            if step % 3 == 0:
                reduce_copy([metrics["peak"], 7])
            loss = model(torch.ones(2)).sum()  # a validation that reuses the name
            library.all_reduce(loss)
            library.all_reduce(torch.tensor([loss.item(), 5]))  # its number of samples happens to equal `size`
    names = [line.partition("microbatch's ")[2].partition(",")[0] for line in warned]
    assert sorted(names) == ["has_nan", "metrics", "size"]
