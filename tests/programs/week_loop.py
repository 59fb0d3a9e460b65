"""A custom loop that prints its steps, and saves a model.

FAIL_AT     the step that raises an error
KILL_AT     the steps at which it dies, separated by commas: the first on its first start on this disk, and so on
HANG_AT     the step at which it hangs, on its first start
SLOW_FROM   the step from which each takes a second
WAIT_AT     the step after which it waits for a file named `continue`, as in a long evaluation
LR, EVERY   the learning rate, and the steps between checkpoints
"""

import os
import signal
import time
from pathlib import Path

import torch
from struck import mark

import outlast


def wait_for_ever() -> None:
    time.sleep(3600)


env = os.environ.get
mark("starts")  # so that it isn't cut back to a checkpoint
with Path("starts").open("a") as file:
    num_earlier_starts = file.tell()
    file.write(".")
fatal_steps = [int(step) for step in env("KILL_AT", "0").split(",")]
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), float(env("LR", 0.01)))
with outlast.run("run", model, optimizer, steps=200, checkpoint_every=int(env("EVERY", 4))) as run:
    for step in run:
        for _ in step:
            if step == int(env("FAIL_AT", 0)):
                raise ValueError("a damaged sample")
            if step == fatal_steps[num_earlier_starts % len(fatal_steps)]:
                os.kill(os.getpid(), signal.SIGKILL)
            if step == int(env("HANG_AT", 0)) and not num_earlier_starts:
                wait_for_ever()
            model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"trained step {int(step)}")
        while step == int(env("WAIT_AT", 0)) and not Path("continue").exists():
            time.sleep(0.1)
        if step >= int(env("SLOW_FROM", 1000)):
            time.sleep(1)
torch.save(model.state_dict(), "model.pt")
