"""A loop with side effects, and a bug if one is named: `rehearsed_loop.py OUTPUT_DIR [BUG]`."""

import itertools
import os
import sys
import time
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, TensorDataset

import outlast

output, bug = Path(sys.argv[1]), "".join(sys.argv[2:])
device = "cuda" if torch.cuda.is_available() else "cpu"
loader = DataLoader(TensorDataset(torch.randn(256, 8), torch.randint(3, (256,))), 4, shuffle=True, num_workers=1)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 3)).to(device)
optimizer = torch.optim.AdamW(model.parameters())
best_loss, counter = 1e9, itertools.count(1)
average = model[2].weight.detach().clone()
options = {"microbatches": 4, "checkpoint_every": 1, "store": os.environ.get("STORE") or str(output / "store")}
try:
    with outlast.run(str(output / "run"), model, optimizer, data=loader, epochs=5, **options) as run:
        for step in run:
            if bug == "environment":  # outlast doesn't see this state
                os.environ["SCALE"] = str(float(os.environ.get("SCALE", "1")) * 0.9)
            for x, y in step:
                time.sleep(float(os.environ.get("MICROBATCH_S", "0")))
                x = x + np.random.default_rng().normal() if bug == "unseeded" else x
                F.cross_entropy(model(x.to(device) * float(os.environ.get("SCALE", "1"))), y.to(device)).backward()
            optimizer.step()
            optimizer.zero_grad()
            if bug == "iterator":
                model[2].bias.data /= 1 + 1 / next(counter)
            if bug == "launch" and step == 2:  # equal in all groups of a launch
                model[0].weight.data += os.getppid() * 1e-9
            if bug == "average" and run.is_leader:  # the next leader's is stale
                average.lerp_(model[2].weight.detach(), 0.5)
            if bug == "early" and step == 3:
                run.end()
            best_loss = min(best_loss, step.loss)
            if run.is_leader:
                torch.save(model.state_dict(), output / "last.pt")
                torch.save(model.state_dict(), "last.pt")
finally:
    os.system(f"echo uploaded > {output}/uploads.txt; echo ran the cleanup")
