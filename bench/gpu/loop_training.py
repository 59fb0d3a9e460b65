"""A custom training loop for gpu_checks.py, with attention and dropout. Uses a GPU if there is one."""

import os
import time

import torch
import torch.nn.functional as F
from torch import nn

import outlast

device, length = ("cuda", 1024) if torch.cuda.is_available() else ("cpu", 32)
torch.manual_seed(0)
block = nn.TransformerEncoderLayer(128, 2, 256, dropout=0.1, batch_first=True)
model = nn.Sequential(nn.Embedding(256, 128), block, nn.Linear(128, 256)).to(device)
optimizer = torch.optim.AdamW(model.parameters())
folds = "ACCUMULATE_IN_BACKWARD" in os.environ


def overwrite_freed_memory(_: torch.Tensor) -> None:
    """Fill the memory that torch's allocator considers free, which spoils any transfer that still reads it."""
    filled = [torch.full((1 << power,), torch.nan, device=device) for power in range(7, 20) for _ in range(4)]
    del filled


if "OVERWRITE_FREED_MEMORY" in os.environ:
    for parameter in model.parameters():
        parameter.register_hook(overwrite_freed_memory)

with outlast.run(
    "runs/gpu_loop",
    model,
    optimizer,
    steps=12,
    microbatches=4,
    digest_every=0,
    exact=True,
    accumulate_in_backward=folds,
) as run:
    for step in run:
        for microbatch in step:
            x = torch.randint(256, (2, length), device=device)
            microbatch.backward(F.cross_entropy(model(x).flatten(0, 1), x.flatten()), x.numel())
            time.sleep(0.03)  # otherwise the run may finish before the kill
        step.clip(1.0)
        optimizer.step()
        optimizer.zero_grad()
