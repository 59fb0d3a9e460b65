"""A custom loop whose end the tests vary through the environment.

SAMPLES     a file to which the ids of the trained samples are appended
FAIL        where to raise an error: `step` or `after`
STOP_AT     the step in which to send SIGTERM to the launcher, whose id is in the run directory
WAIT_AT     the step in which to create the file `waiting`, and to wait for the file `continue`
MERGE       the leader changes a frozen weight in step 3
DIE_AFTER   after training, the leader waits for the file `continue`, and kills itself once
EPOCHS, LR, BATCH_SIZE  by default one epoch, of 12 batches with two samples each
"""

import json
import os
import signal
import time
from pathlib import Path

import torch
from struck import mark
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import outlast
from outlast.config.context.launch_context import launch_context

env = os.environ.get
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))
optimizer = torch.optim.SGD(model[1].parameters(), float(env("LR", 0.01)))
loader = DataLoader(TensorDataset(torch.arange(24), torch.randn(24, 4)), batch_size=int(env("BATCH_SIZE", 2)))
epochs = int(env("EPOCHS", 1))
with outlast.run("run", model, optimizer, data=loader, epochs=epochs, checkpoint_every=4, digest_every=2) as run:
    for epoch in run.epochs():
        for _, step in epoch.steps():
            for ids, x in step:
                if env("FAIL") == "step":
                    raise ValueError("a mistake in the step")
                model(x).square().mean().backward()
                if samples := env("SAMPLES"):
                    with Path(samples).open("a") as file:
                        print(*ids.tolist(), file=file)
            optimizer.step()
            optimizer.zero_grad()
            if step % 3 == 0 and run.is_leader:
                Path(f"report-{int(step)}.txt").write_text(f"lr {env('LR')}")
            if step == 3 and env("MERGE") and run.is_leader:
                model[0].state_dict()["weight"].add_(1)
            if step == int(env("STOP_AT", 0)):
                os.kill(json.loads(Path(launch_context.run_dir, "job.json").read_text())["pid"], signal.SIGTERM)
                while not run._engine.stop.requested:
                    time.sleep(0.01)
            if step == int(env("WAIT_AT", 0)):
                Path("waiting").touch()
                while not Path("continue").exists():
                    time.sleep(0.01)
if env("FAIL") == "after":
    raise ValueError("a mistake after training")
if run.is_leader:
    if env("DIE_AFTER") and not Path("died").exists():
        while not Path("continue").exists():
            time.sleep(0.05)
        mark("died")
        os.kill(os.getpid(), signal.SIGKILL)
    print("reports:", *sorted(path.name for path in Path().glob("report-*")))
    torch.save(model.state_dict(), "model.pt")
