"""A loop whose gradient takes a noticeable time on a slow link, and whose main process alone keeps a history.

It sleeps in each microbatch while the file `PACE_FILE` exists, and finally saves the weights and that history. While
`busy` or `saving` exist beside that file, its leader is busy between two steps, or after the last.
"""

import os
import time
from pathlib import Path

import torch

import outlast

SIZE = 200_000
pace_file = Path(os.environ["PACE_FILE"])
torch.manual_seed(0)
model = torch.nn.ParameterList([torch.zeros(SIZE)])
targets = torch.randn(2 * SIZE)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
led_steps = []


def wait_while_exists(name):
    while pace_file.with_name(name).exists():
        time.sleep(0.1)


with outlast.run("run", model, optimizer, steps=300, microbatches=1) as run:
    for step in run:
        for microbatch in step:
            time.sleep(0.6 if pace_file.exists() else 0.0)
            (model[0] - targets[microbatch.number * 7919 % SIZE :][:SIZE]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if run.is_leader:
            if pace_file.with_name("busy").exists():
                with run.without_waiting():
                    wait_while_exists("busy")
            led_steps.append(int(step))

if run.is_leader:
    wait_while_exists("saving")
    torch.save({"weights": model[0].detach(), "led_steps": led_steps}, "result.pt")
