"""A custom training loop with kernels that each process chooses for itself. Uses a GPU if there is one.

autotuned   a Triton kernel whose candidates add in different orders
lengths     a compiled model, whose microbatches have varying lengths after the first steps
"""

# pyright: reportMissingImports=false
import sys
import time
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import outlast

DEVICE, WIDTH, MICROBATCHES = "cuda" if torch.cuda.is_available() else "cpu", 128, 4

if "autotuned" in sys.argv:
    import triton
    import triton.language as tl

    @triton.autotune([triton.Config({"block": size}) for size in (16, 32, 64, 128)], key=["width"])
    @triton.jit
    def sum_squares(x: Any, out: Any, width: tl.constexpr, block: tl.constexpr) -> None:
        """Add the squares of a row, `block` at a time."""
        row, sums = tl.program_id(0), tl.zeros([block], tl.float32)
        for start in range(0, width, block):
            values = tl.load(x + row * width + start + tl.arange(0, block))
            sums += values * values
        tl.store(out + row, tl.sum(sums))


class AutotunedNorm(nn.Module):
    """Divides each row by its norm, which counts as a constant in the backward pass."""

    def forward(self, x: Tensor) -> Tensor:
        sums = x.new_empty(len(x), 1)
        sum_squares[(len(x),)](x.detach(), sums, WIDTH)
        return x * sums.rsqrt()


torch.manual_seed(0)
norm = AutotunedNorm() if "autotuned" in sys.argv else nn.LayerNorm(WIDTH)
model = nn.Sequential(nn.Embedding(256, WIDTH), nn.Linear(WIDTH, WIDTH), norm, nn.Linear(WIDTH, 256)).to(DEVICE)
if "lengths" in sys.argv:
    model.compile(backend="inductor" if DEVICE == "cuda" else "aot_eager")
optimizer = torch.optim.AdamW(model.parameters())

with outlast.run(
    "runs/gpu_kernels", model, optimizer, steps=12, microbatches=MICROBATCHES, digest_every=0, exact=True
) as run:
    for step in run:
        for microbatch in step:
            varies = "lengths" in sys.argv and microbatch.number >= 6 * MICROBATCHES
            x = torch.randint(256, (4096 if DEVICE == "cuda" else 16,), device=DEVICE)
            x = x[microbatch.number % 7 * varies :].clone()
            microbatch.backward(F.cross_entropy(model(x), x), len(x))
            time.sleep(0.03)  # otherwise the run may finish before the kill
        optimizer.step()
        optimizer.zero_grad()
