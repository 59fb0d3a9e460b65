"""A custom loop that trains on the results of `step.map`: `python mapping_loop.py [CASE ...]`.

Each process appends `step item group` to the file `computed` after an item. A file `kill.STEP.GROUP` or
`pause.STEP.GROUP` strikes that group once, in its second item of that step. Cases:

    external   results contain fresh randomness, and are declared as not reproducible
    undeclared the same, without the declaration
    raises     item 3 of step 5 raises while the file `broken` exists
    sharded    the model uses FSDP2
    large      each result of steps 2 and 3 has 20 MB
    slow_heal  a group that heals takes until its peers have committed another step
    own_items  each group has other items
"""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard

import outlast

STEPS, ITEMS = 8, 12
CASES = set(sys.argv[1:])
counts = Counter()

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 9), nn.Tanh(), nn.Linear(9, 4))
if "sharded" in CASES:
    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)


def newest_step():
    return max(int(line.split()[0]) for line in Path("computed").read_text().splitlines())


def fall_behind(_):
    awaited = min(newest_step() + 2, STEPS)
    while newest_step() < awaited:
        time.sleep(0.01)


if "slow_heal" in CASES:
    optimizer.register_load_state_dict_post_hook(fall_behind)


def strike(kind):
    try:
        Path(f"{kind}.{step}.{run.group}").unlink()
    except FileNotFoundError:
        return False
    return True


def generate(item):
    counts[int(step)] += 1
    if counts[int(step)] == 2 and strike("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    if counts[int(step)] == 2 and strike("pause"):
        subprocess.Popen(["sh", "-c", f"kill -STOP {os.getpid()}; sleep 2; kill -CONT {os.getpid()}"]).wait()
    if "raises" in CASES and (step, item) == (5, 3) and Path("broken").exists():
        raise ZeroDivisionError("the reward has no tests")
    time.sleep(0.05 if "OUTLAST_TEST_SLOW" in os.environ else 0)
    x = torch.randn(3, 4) + item / ITEMS
    noise = int.from_bytes(os.urandom(2)) / 2**16 if CASES & {"external", "undeclared"} else 0.0
    result = {"x": x, "y": model(x) + torch.randn(3, 4) + noise, "item": item}
    with Path("computed").open("a") as log:
        log.write(f"{step} {item} {run.group}\n")
    if "large" in CASES and int(step) in (2, 3):
        result["large"] = torch.rand(5_000_000)
    return result


with outlast.run("run", model, optimizer, steps=STEPS, microbatches=4, untracked=["counts"]) as run:
    for step in run:
        items = range(ITEMS + run.group * ("own_items" in CASES))
        rollouts = step.map(generate, items, reproducible="external" not in CASES)
        assert [rollout["item"] for rollout in rollouts] == [*items]
        shift = torch.randn(())
        for microbatch in step:
            x, y = (torch.cat([r[key] for r in rollouts[microbatch.number % 4 :: 4]]) for key in "xy")
            microbatch.backward((model(x) - y - shift).square().mean())
        step.map(lambda i: model(torch.ones(4)), range(2))  # FSDP2 must not keep these weights
        optimizer.step()
        optimizer.zero_grad()
        scores = step.map(lambda i: float(model(torch.randn(4)).sum()), range(3))
        run.state["history"] = [*run.state.get("history", []), float(rollouts[-1]["y"].sum()), *scores]
