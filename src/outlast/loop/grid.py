"""The grid of 64-bit integers on which gradients are added exactly: from floats to it, and back.

On a GPU each way is one pass over memory, by Triton's kernels; where there is no Triton plain torch comes to the same
bits. They are operators of their own, so that who looks at what torch does sees what they read and write.
"""

import struct
import subprocess
import sys
from functools import cache
from types import ModuleType

import torch
from torch import Tensor

from outlast.ranks import first_line

RANGE_BITS = 10
"""Headroom: an element of one unit's mean gradient may be as large as 2**10 in exact mode; a larger one
flags its unit, and the update is skipped."""
_CHUNK = {"cpu": 1 << 17}  # elements converted at a time: stays in cache
_CHUNK_ELSEWHERE = 1 << 24

torch.library.define(
    "outlast::add_to_grid", "(Tensor(a!) total, Tensor grad, Tensor(b!) missed, int bits, bool first) -> ()"
)
torch.library.define("outlast::mean_of_grid", "(Tensor total, Tensor(a!) mean, float factor) -> ()")


@cache
def triton_kernels() -> ModuleType | None:
    """Those of `kernels.py`, if Triton can launch them here. If not, that is said once.

    It comes with torch for GPUs, but builds its launchers with a C compiler and Python's headers, which many containers
    lack.
    """
    try:
        from outlast.loop import kernels

        kernels.load_driver()
    except (ImportError, OSError, RuntimeError, AssertionError, subprocess.CalledProcessError) as e:
        print(
            f"outlast: Triton can't run here ({first_line(e)}): plain torch adds and hashes gradients, to the same "
            "bits but slower; for full speed install triton, a C compiler and Python's headers",
            file=sys.stderr,
        )
        return None
    return kernels


def add(total: Tensor, grad: Tensor, missed: Tensor, bits: int, first: bool) -> None:
    """Add a gradient to its place in the sums, or put it there if it is the first.

    Args:
        total: int64, flat.
        grad: any float type, of the same shape.
        missed: int64; made more than 0 if an element isn't finite, or is out of range. Then the sums mean nothing.
        bits: an element becomes `round(grad * 2**bits)`.
        first: see above.
    """
    torch.ops.outlast.add_to_grid.default(total, grad, missed, bits, first)


def mean(total: Tensor, out: Tensor, factor: float) -> None:
    """Put the sums, times a factor in float64, into a float32 tensor."""
    torch.ops.outlast.mean_of_grid.default(total, out, factor)


def add_plainly(total: Tensor, grad: Tensor, bits: int, first: bool) -> None:
    """As `add`, for a gradient that is in range."""
    size = min(_CHUNK.get(total.device.type, _CHUNK_ELSEWHERE), total.numel())
    floats, whole = grad.new_empty(size, dtype=torch.float32), total.new_empty(0 if first else size)
    for to, g in zip(total.split(size or 1), grad.split(size or 1), strict=True):
        scaled = torch.mul(scalable(g), 2.0**bits, out=floats[: g.numel()]).round_()
        if first:
            to.copy_(scaled)
        else:
            to.add_(whole[: g.numel()].copy_(scaled))


def scalable(grad: Tensor) -> Tensor:
    """A gradient in a type that can hold it times `2**bits`: float16 ends at 65504."""
    return grad.float() if grad.dtype == torch.float16 else grad


def mean_plainly(total: Tensor, out: Tensor, factor: float) -> None:
    """As `mean`."""
    size = min(_CHUNK.get(total.device.type, _CHUNK_ELSEWHERE), total.numel())
    wide = total.new_empty(size, dtype=torch.float64)
    for t, g in zip(total.split(size or 1), out.split(size or 1), strict=True):
        g.copy_(wide[: t.numel()].copy_(t).mul_(factor))


def peak(grad: Tensor) -> Tensor:
    """The largest magnitude of an element; NaN if there is one."""
    return torch.stack(grad.aminmax()).float().abs().amax() if grad.numel() else grad.new_zeros(())


@torch.library.impl("outlast::add_to_grid", ("CPU", "CUDA"))
def _add(total: Tensor, grad: Tensor, missed: Tensor, bits: int, first: bool) -> None:
    kernels = triton_kernels() if total.is_cuda else None
    if kernels and total.numel():
        kernels.add(total, grad, missed, 2.0**bits, 2.0**RANGE_BITS, first)
    else:
        missed.add_(~(peak(grad) <= 2.0**RANGE_BITS))
        add_plainly(total, grad, bits, first)


@torch.library.impl("outlast::mean_of_grid", ("CPU", "CUDA"))
def _mean(total: Tensor, mean: Tensor, factor: float) -> None:
    kernels = triton_kernels() if total.is_cuda else None
    if kernels and total.numel():
        kernels.mean(total, mean, struct.unpack("<q", struct.pack("<d", factor))[0])
    else:
        mean_plainly(total, mean, factor)


def _nothing(*_: object) -> None:
    """Tensors without numbers have none to change."""


for _name in ("add_to_grid", "mean_of_grid"):
    torch.library.impl(f"outlast::{_name}", "Meta", _nothing)
