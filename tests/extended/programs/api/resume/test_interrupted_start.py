"""A run that fails to start leaves its process usable, as a notebook needs."""

import signal
from unittest import mock

import pytest
import torch
from torch import nn

import outlast


def train(directory, steps):
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    with outlast.run(str(directory), model, optimizer, scheduler, steps=steps, allow_change=["steps"]) as run:
        for step in run:
            for _ in step:
                model(torch.ones(4)).square().sum().backward()
            optimizer.step()
            scheduler.step()
    return model.weight


def test_an_interrupted_resume_restores_torch_and_can_be_repeated(tmp_path):
    before = torch.autograd.backward, signal.getsignal(signal.SIGINT)
    train(tmp_path / "run", 2)
    interrupting = mock.patch("torch.optim.lr_scheduler.StepLR.load_state_dict", side_effect=KeyboardInterrupt)
    with interrupting, pytest.raises(KeyboardInterrupt):
        train(tmp_path / "run", 4)
    assert (torch.autograd.backward, signal.getsignal(signal.SIGINT)) == before
    assert train(tmp_path / "run", 4).equal(train(tmp_path / "once", 4))
