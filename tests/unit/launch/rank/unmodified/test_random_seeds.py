"""A script that asks for a random seed gets the same one in every group and after every restart."""

import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import pytest
import torch

from outlast.config.context.launch_context import launch_context
from outlast.launch.rank.unmodified.default_seed import RandomSeeds
from outlast.utils.patching import replaced

SCRIPTS = {
    "torch": lambda: (torch.seed(), torch.rand(2).tolist()),
    "torch.random": lambda: (torch.random.seed(), torch.rand(2).tolist()),
    "random": lambda: (random.seed(), random.random()),
    "numpy": lambda: (np.random.seed(seed=None), np.random.rand()),
}


@contextmanager
def launched(seed: int, is_training: bool = False) -> Iterator[None]:
    with ExitStack() as stack:
        for module in (torch, torch.random, torch.cuda, torch.cuda.random, random, np.random):
            for name in vars(module).keys() & {"seed", "seed_all"}:
                stack.enter_context(replaced(module, name, getattr(module, name)))
        stack.enter_context(replaced(launch_context, "has_begun", is_training))
        stack.enter_context(replaced(launch_context, "has_finished", False))
        RandomSeeds(seed, announces=False).install()
        yield


@pytest.mark.parametrize("script", SCRIPTS.values(), ids=SCRIPTS)
def test_random_seeds_follow_the_default_seed_until_training(
    script: Callable[[], object], capsys: pytest.CaptureFixture[str]
) -> None:
    def draws(seed: int, is_training: bool = False) -> list[object]:
        with launched(seed, is_training):
            return [script(), script()]

    first, second = draws(1)
    assert first != second and [first, second] == draws(1) != draws(2)
    assert draws(1, is_training=True) != draws(1, is_training=True)
    assert "".join(capsys.readouterr()).count("picks a random seed during training") == 2


def test_the_functions_work_as_before_otherwise() -> None:
    with launched(1):
        assert torch.seed() == torch.initial_seed()
        random.seed(0)
        np.random.seed(0)
        assert (random.random(), np.random.rand()) == (random.Random(0).random(), np.random.RandomState(0).rand())
        for function in (torch.seed, torch.cuda.seed_all, random.seed, np.random.seed):
            assert pickle.loads(pickle.dumps(function)) is function  # noqa: S301
