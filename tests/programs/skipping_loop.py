"""A loop that skips bad batches with `continue`, with or without outlast. As a script, it saves its results."""

import sys
from contextlib import nullcontext

import torch
from torch import nn

import outlast

BAD = (0, 1, 6, 8, 9, 10, 11, 13)
"""Steps have four batches. These are the run's first two, a single one, an entire step, and one of the short step."""


def train(run_dir, is_weighted, **options):
    torch.manual_seed(0)
    batches = [torch.randn(2 + i % 3, 4, dtype=torch.float64) for i in range(15)]
    for i in BAD:
        batches[i][0, 0] = torch.nan
    model = nn.Linear(4, 1, dtype=torch.float64)
    optimizer, losses = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9), []
    options |= {"data": batches, "epochs": 2, "microbatches": 4}
    plain = nullcontext([batches[i : i + 4] for i in range(0, 15, 4)] * 2)
    with outlast.run(run_dir, model, optimizer, **options) if run_dir else plain as run:
        for step in run:
            optimizer.zero_grad()
            rows, total = 0 if run_dir else sum(len(x) for x in step if x.isfinite().all()), 0.0
            for x in step:
                loss = model(x).square().mean()
                if not loss.isfinite():
                    continue
                if run_dir and is_weighted:
                    step.microbatch.backward(loss, len(x))
                else:
                    loss = loss * len(x) / rows if is_weighted else loss / 4
                    loss.backward()
                if run_dir:
                    step.microbatch.values["rows"] = len(x)
                else:
                    total += loss.item()
            optimizer.step()
            losses.append((sum(values["rows"] for values in step.values), step.loss) if run_dir else (rows, total))
    return {"weight": model.weight.detach(), "losses": torch.tensor(losses, dtype=torch.float64)}


if __name__ == "__main__":
    torch.save(train("run", "weighted" in sys.argv), "result.pt")
