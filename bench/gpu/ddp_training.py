"""An ordinary DDP script that knows nothing of outlast. It prints a hash of its weights. Uses GPUs if there are any.

With the argument `compile`, the model is compiled. Rank 1 kills itself if it can remove the directory `$KILL_MARKER`.
"""

import hashlib
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

has_gpu = torch.cuda.is_available()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if has_gpu else torch.device("cpu")
if has_gpu:
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if has_gpu else "gloo")
torch.manual_seed(0)
layers = nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 8)).to(device)
if "compile" in sys.argv:
    layers.compile(backend="inductor" if has_gpu else "aot_eager")
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(1 + dist.get_rank())

for step in range(24):
    x = torch.randn(32, 64, device=device)
    F.mse_loss(model(x), x[:, :8]).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 18 and dist.get_rank() == 1 and "KILL_MARKER" in os.environ:
        with suppress(FileNotFoundError):
            Path(os.environ["KILL_MARKER"]).rmdir()
            os.kill(os.getpid(), signal.SIGKILL)

if dist.get_rank() == 0:
    weights = torch.cat([p.detach().flatten() for p in model.parameters()]).cpu()
    print(f"weights: {hashlib.sha256(weights.numpy().tobytes()).hexdigest()[:16]}")
dist.destroy_process_group()
