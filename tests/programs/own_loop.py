"""A small custom training loop: `python own_loop.py CASE`.

A case may violate one rule of the `outlast.run` contract. `MOMENTS` injects faults; see `struck.py`.
"""

import os
import signal
import sys
import time
from typing import Any

import torch
import torch.nn.functional as F
from struck import FAULT_DIR, inject_fault, mark
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import outlast
from outlast.utils.processes.signals import ONE_PRESS_S

STEPS, MICROBATCHES = int(os.environ.get("STEPS", 60)), 4
case = sys.argv[1] if len(sys.argv) > 1 else ""
if case != "unseeded":
    torch.manual_seed(5)
embedding = nn.Embedding(50, 16).requires_grad_(False)
model = nn.Sequential(
    embedding,
    nn.Dropout(0.2),
    nn.Linear(16, 32),
    nn.Identity(),
    nn.Linear(32, 50),
)
optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)
average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
objects = [optimizer, average] if case == "forgotten" else [optimizer, scheduler, average]
rows = torch.utils.data.TensorDataset(torch.arange(4000).remainder(50).view(-1, 8))
loader = iter(torch.utils.data.DataLoader(rows, 16, shuffle=True))
count = 0


options: dict[str, Any] = {"steps": STEPS, "microbatches": MICROBATCHES, "seed": 3, "checkpoint_every": 10}
options["digest_every"] = 0 if case == "ctrl-c twice" else 5  # that case also covers a run without digests
options["store"] = os.environ.get("STORE", "")
with outlast.run("run", model, *objects, **options, allow_change=["steps"]) as run:
    run.state["best"] = 1e9  # the initial value; a resumed run restores its own
    for step in run:
        inject_fault(run.group, step, "top")
        optimizer.zero_grad()
        for unit in step:
            count += 1
            x = next(loader)[0] if case == "iterator" else torch.randint(50, (16, 8))
            inject_fault(run.group, step, "unit")
            time.sleep(float(os.environ.get("PACE", 0)))
            if case == "breaks" and step == 3:
                break
            loss = F.cross_entropy(model(x).flatten(0, 1), (x * 7 + 3).flatten() % 50)
            if case == "counter":
                loss = loss * (1 + 1e-6 * count)
            if case == "nan" and unit.number == 21:
                loss = loss * torch.nan
            unit.backward(loss, x.numel())
        inject_fault(run.group, step, "reduced")
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        if case == "clock":
            optimizer.param_groups[0]["lr"] = time.time() % 1
        optimizer.step()
        inject_fault(run.group, step, "updated")
        scheduler.step()
        average.update_parameters(model)
        if not step.skipped:
            run.state["best"] = min(run.state["best"], step.loss)
        if case == "sigterm" and step == 12:
            os.kill(os.getpid(), signal.SIGTERM)
        if case == "ctrl-c twice" and step == 12:
            for _ in range(2):
                os.kill(os.getpid(), signal.SIGINT)
                time.sleep(ONE_PRESS_S)  # otherwise both count as one key press
        if case == "early" and step.loss < 2.5:
            run.end()
        inject_fault(run.group, step, "end")
    print(f"after step {run.step}: best {run.state['best']:.6f}")
if run.is_leader:
    if case == "fails" and not (FAULT_DIR / "failed").exists():
        mark(FAULT_DIR / "failed")
        raise OSError("no space left for the model")
    torch.save({"step": run.step}, "model.pt")
    print("saved by the script")
