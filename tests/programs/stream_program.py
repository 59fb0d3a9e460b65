"""A training loop over a stream, whose weights count how often each sample was trained on.

[MOMENTS=…] [PACE=…] stream_program.py STREAM
"""

import os
import sys
import time
from pathlib import Path

import torch
from stream_datasets import Numbers, Resumable, set_epoch
from struck import inject_fault
from torch import nn
from torch.utils.data import DataLoader

import outlast
from outlast.programs.data.streams import worker as stream_worker

SAMPLES, EPOCHS = 150, 2
stream_worker.STATE_INTERVAL = 4


def augment(samples):
    ids = torch.tensor([sample["id"] if isinstance(sample, dict) else sample for sample in samples])
    return ids, ids[:, None] / SAMPLES + torch.rand(len(ids), 1)


def shuffled():
    import datasets

    stream = datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(5)
    return DataLoader(stream.shuffle(seed=0, buffer_size=10), 2, collate_fn=augment)


class SlowToReplay(Numbers):
    """In a restarted group, the first sample takes until the other group has made more steps."""

    def __iter__(self):
        if os.environ.get("MOMENTS") and Path(os.environ["MOMENTS"]).exists() and not Path("resumed").exists():
            Path("resumed").touch()
            seen, deadline = len(Path("steps").read_text()), time.monotonic() + 60
            while len(Path("steps").read_text()) < seen + 3:
                assert time.monotonic() < deadline, "the other group is stalled"
                time.sleep(0.05)
            Path("overtaken").touch()
        yield from super().__iter__()


STREAMS = {
    "replayed": lambda: DataLoader(Numbers(SAMPLES), 2, collate_fn=augment),
    "workers": lambda: DataLoader(Resumable(SAMPLES), 2, collate_fn=augment, num_workers=2),
    "shuffled": shuffled,
    "shards": lambda: DataLoader(
        outlast.shards([Resumable(70), Resumable(75, 70), Numbers(110, 75), Resumable(SAMPLES, 110)]),
        2,
        collate_fn=augment,
    ),
    "slow": lambda: DataLoader(SlowToReplay(SAMPLES), 2, collate_fn=augment),
    "unseeded": lambda: DataLoader(
        Numbers(SAMPLES), 2, collate_fn=lambda ids: (ids, torch.full((1,), 1 / os.getpid()))
    ),
}


def main(name):
    torch.manual_seed(0)
    model, loader = nn.Linear(1, 1), STREAMS[name]()
    model.uses = nn.Parameter(torch.zeros(SAMPLES))
    optimizer = torch.optim.SGD([{"params": [model.weight, model.bias]}, {"params": [model.uses], "lr": 1.0}], 0.01)
    with outlast.run("run", model, optimizer, data=loader, epochs=EPOCHS, microbatches=4) as run:
        for epoch in run.epochs():
            set_epoch(loader, epoch)
            for _, step in epoch.steps():
                for ids, x in step:
                    ((model(x) - 1).square().mean() - model.uses[ids].sum()).backward()
                optimizer.step()
                optimizer.zero_grad()
                with Path("steps").open("a") as file:
                    file.write(".")
                inject_fault(run.group, run.step + 1, "update")
                if not Path("overtaken").exists():
                    time.sleep(float(os.environ.get("PACE", 0)))
    print("uses:", sorted({round(count, 3) for count in model.uses.tolist()}))


if __name__ == "__main__":
    main(sys.argv[1])
