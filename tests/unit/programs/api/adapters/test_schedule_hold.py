"""Schedulers must not notice the extra steps of semi-synchronous training."""

import random

import pytest
import torch
from torch.optim import lr_scheduler

from outlast.programs.api.adapters.schedule_hold import ScheduleHold
from outlast.programs.state.stateful_objects import StatefulObjects

STEPS = 12


class Warmup:
    """A scheduler that isn't one of PyTorch's."""

    def __init__(self, optimizer):
        self.optimizer, self.count = optimizer, 0

    def step(self):
        self.count += 1
        self.optimizer.param_groups[0]["lr"] = 0.1 * self.count

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


SCHEDULERS = {
    "one cycle": lambda o: lr_scheduler.OneCycleLR(o, 0.1, total_steps=STEPS, anneal_strategy="linear"),
    "sequential": lambda o: lr_scheduler.SequentialLR(o, [lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 2)], [4]),
    "custom": Warmup,
}


def rates(name: str, extra_steps: list[int]) -> list[set[float]]:
    """Return the learning rates seen in each step, which `extra_steps[i]` extra steps precede, and after the last."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    scheduler = SCHEDULERS[name](optimizer)
    hold, seen = ScheduleHold(StatefulObjects(model, [optimizer, scheduler])), [set() for _ in range(STEPS)]

    def body(index):
        seen[min(index, STEPS - 1)].add(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()

    last_rates = []
    for index, count in enumerate(extra_steps):
        for _ in range(count):
            with hold.holding(last_rates):
                body(index)
        if index == STEPS - 1:
            last_rates = hold.rates()
        if index < STEPS:
            body(index)
    return seen


@pytest.mark.parametrize("name", SCHEDULERS)
def test_each_step_has_the_rate_of_the_plain_schedule(name: str) -> None:
    extra_steps = [*random.Random(0).choices(range(4), k=STEPS), 3]
    assert rates(name, extra_steps) == rates(name, [0] * STEPS)
